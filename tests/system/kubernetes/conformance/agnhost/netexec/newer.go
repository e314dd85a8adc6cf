// Features of `agnhost netexec` that the Kubernetes test suites after v1.20 require, based on agnhost's README.
package netexec

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

var (
	shutdownSeconds int
	udpAddresses    string
	terminating     atomicBool
)

func init() {
	CmdNetexec.Flags().IntVar(&shutdownSeconds, "delay-shutdown", 0, "seconds from SIGTERM to the exit")
	CmdNetexec.Flags().StringVar(&udpAddresses, "udp-listen-addresses", "", "with commas between")
}

func serveNewer() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	go func() {
		<-signals
		terminating.set(true)
		time.Sleep(time.Duration(shutdownSeconds) * time.Second)
		os.Exit(0)
	}()
	serverReady.set(udpPort < 0)
	served := map[string]bool{}
	for _, address := range strings.Split(udpAddresses, ",") {
		if address = strings.TrimSpace(address); udpPort >= 0 && !served[address] {
			served[address] = true
			go startUDPServer(address, udpPort)
		}
	}
}

func addNewerRoutes(mux *http.ServeMux) {
	mux.HandleFunc("/readyz", func(w http.ResponseWriter, r *http.Request) {
		if terminating.get() || !serverReady.get() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("/header", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Header.Get(r.FormValue("key")))
	})
	mux.HandleFunc("/envvar", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, os.Getenv(r.FormValue("var")))
	})
	mux.HandleFunc("/serverport", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr).Port)
	})
}

func sendPort(connection *net.UDPConn, client *net.UDPAddr) {
	connection.WriteToUDP([]byte(fmt.Sprint(connection.LocalAddr().(*net.UDPAddr).Port)), client)
}
