// Features of agnhost that the Kubernetes test suites after v1.20 require, based on its README.
package main

import (
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"path"
	"strings"
	"time"

	"github.com/miekg/dns"
	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
)

func listen(port int) net.Listener {
	listener, err := net.Listen("tcp", fmt.Sprintf(":%d", port))
	if err != nil {
		log.Fatal(err)
	}
	return listener
}

func grpcHealthChecking() *cobra.Command {
	command := &cobra.Command{Use: "grpc-health-checking"}
	port := command.Flags().Int("port", 5000, "of gRPC")
	httpPort := command.Flags().Int("http-port", 8080, "of /make-serving and /make-not-serving")
	seconds := command.Flags().Int("delay-unhealthy-sec", -1, "until it reports NOT_SERVING")
	service := command.Flags().String("service", "", "whose health it reports")
	command.Run = func(*cobra.Command, []string) {
		server, state := grpc.NewServer(), health.NewServer()
		state.SetServingStatus(*service, healthv1.HealthCheckResponse_SERVING)
		healthv1.RegisterHealthServer(server, state)
		if *seconds >= 0 {
			time.AfterFunc(time.Duration(*seconds)*time.Second, state.Shutdown)
		}
		http.HandleFunc("/make-serving", func(http.ResponseWriter, *http.Request) { state.Resume() })
		http.HandleFunc("/make-not-serving", func(http.ResponseWriter, *http.Request) { state.Shutdown() })
		go http.Serve(listen(*httpPort), nil)
		log.Fatal(server.Serve(listen(*port)))
	}
	return command
}

func tcpReset() *cobra.Command {
	command := &cobra.Command{Use: "tcp-reset"}
	port := command.Flags().Int("port", 8080, "whose connections are reset after their first byte")
	command.Run = func(*cobra.Command, []string) {
		for listener := listen(*port); ; {
			if connection, err := listener.Accept(); err == nil {
				connection.Read(make([]byte, 1))
				connection.(*net.TCPConn).SetLinger(0)
				connection.Close()
			}
		}
	}
	return command
}

// fakeRegistryServer serves /var/registry. Each tag is a file that contains the digest of its manifest.
func fakeRegistryServer() *cobra.Command {
	command := &cobra.Command{Use: "fake-registry-server"}
	port := command.Flags().Int("port", 5000, "of HTTP")
	private := command.Flags().Bool("private", false, "only for the login user:password")
	command.Run = func(*cobra.Command, []string) {
		http.HandleFunc("/v2/", func(w http.ResponseWriter, r *http.Request) {
			file := "/var/registry" + strings.TrimPrefix(r.URL.Path, "/v2")
			if user, password, _ := r.BasicAuth(); *private && user+":"+password != "user:password" {
				w.Header().Set("WWW-Authenticate", `Basic realm="registry"`)
				w.WriteHeader(http.StatusUnauthorized)
			} else if !strings.Contains(file, "/manifests/") {
				http.ServeFile(w, r, file)
			} else if content, _ := os.ReadFile(file); strings.HasPrefix(string(content), "sha256:") {
				http.Redirect(w, r, path.Join(path.Dir(r.URL.Path), string(content)), http.StatusTemporaryRedirect)
			} else {
				w.Header().Set("Content-Type", "application/vnd.oci.image.manifest.v1+json")
				http.ServeFile(w, r, file)
			}
		})
		log.Fatal(http.Serve(listen(*port), nil))
	}
	return command
}

// coreDNS replaces the image's /coredns. It resolves names from the `ADDRESS NAME` lines of a Corefile.
func coreDNS() *cobra.Command {
	command := &cobra.Command{Use: "coredns -conf FILE", DisableFlagParsing: true}
	command.Run = func(_ *cobra.Command, args []string) {
		dns.HandleFunc(".", func(w dns.ResponseWriter, query *dns.Msg) {
			answer := new(dns.Msg).SetRcode(query, dns.RcodeNameError)
			text, _ := os.ReadFile(args[len(args)-1])
			words, asked := strings.Fields(string(text)), query.Question[0]
			for i := 1; i < len(words); i++ {
				if dns.Fqdn(words[i]) != asked.Name {
					continue
				}
				answer.Rcode = dns.RcodeSuccess
				if record, err := dns.NewRR(asked.Name + " " + dns.TypeToString[asked.Qtype] + " " + words[i-1]); err == nil {
					answer.Answer = append(answer.Answer, record)
				}
			}
			w.WriteMsg(answer)
		})
		log.Fatal(dns.ListenAndServe(":53", "udp", nil))
	}
	return command
}
