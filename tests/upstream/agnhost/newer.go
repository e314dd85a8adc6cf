// What suites after v1.20 ask of agnhost, as its README describes it.
package main

import (
	"fmt"
	"log"
	"net"
	"net/http"
	"time"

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
