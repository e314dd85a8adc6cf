// Features of `agnhost connect` that the Kubernetes test suites after v1.20 require.
package connect

import (
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"time"
)

// connectUDP sends a datagram and succeeds if it receives any response.
func connectUDP(dest string, timeout time.Duration) {
	connection, err := net.Dial("udp", dest)
	if err == nil {
		if timeout > 0 {
			connection.SetDeadline(time.Now().Add(timeout))
		}
		if _, err = connection.Write([]byte("hostname\n")); err == nil {
			_, err = connection.Read(make([]byte, 1024))
		}
	}
	var lookup *net.DNSError
	switch {
	case err == nil:
		return
	case errors.As(err, &lookup):
		fmt.Fprintln(os.Stderr, "DNS:", err)
	case os.IsTimeout(err):
		fmt.Fprintln(os.Stderr, "TIMEOUT")
	case errors.Is(err, syscall.ECONNREFUSED):
		fmt.Fprintln(os.Stderr, "REFUSED")
	default:
		fmt.Fprintln(os.Stderr, "OTHER:", err)
	}
	os.Exit(1)
}
