// Sends the requests on stdin with net/http, and prints the outcome of each. See real_clients.rs.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
)

const none = "-"

func main() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile("ca.pem")))
	var outcomes []chan string
	running := make(chan struct{}, 16)
	for _, line := range strings.Split(strings.TrimSpace(string(must(io.ReadAll(os.Stdin)))), "\n") {
		fields, outcome := strings.Fields(line), make(chan string, 1)
		outcomes = append(outcomes, outcome)
		running <- struct{}{}
		go func() {
			outcome <- send(roots, fields[0], fields[1], fields[3], "https://"+fields[2]+fields[4], fields[5])
			<-running
		}()
	}
	for _, outcome := range outcomes {
		fmt.Println(<-outcome)
	}
}

func send(roots *x509.CertPool, certificate, token, method, url, passedOn string) string {
	config := &tls.Config{RootCAs: roots}
	if certificate != none {
		pair := must(tls.LoadX509KeyPair(certificate+".pem", certificate+"-key.pem"))
		// Left to itself, Go withholds a certificate by an authority that the server does not name.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	request := must(http.NewRequest(method, url, nil))
	if token != none {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	if passedOn != none {
		request.Header.Set("Larder-Passed-On", passedOn)
	}
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return "refused"
	}
	defer response.Body.Close()
	return fmt.Sprint(response.StatusCode)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
