// A golang/groupcache node for tests. It reads through to an HTTP origin and can report the owner of a key.
//
// It prints its URL, reads the URLs of all peers from one line of stdin, and prints "ready". Each further line replaces
// the peer list and is acknowledged the same way. It exits when stdin closes.
//
//	GET /get?key=K       the value, from wherever groupcache gets it
//	GET /owner?key=K     the URL of the peer that the ring names
//	/_groupcache/...     groupcache's own protocol, without a mux in front that would clean the paths
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"reflect"
	"strconv"
	"strings"

	"github.com/golang/groupcache"
)

func main() {
	listen := flag.String("listen", "127.0.0.1:0", "address to listen on")
	origin := flag.String("origin", "", "URL of the origin; the escaped key is appended")
	name := flag.String("group", "g", "name of the group")
	capacity := flag.Int64("capacity", 64<<20, "bytes of keys and values to cache")
	tlsDir := flag.String("tls", "", "directory with go.pem, go-key.pem and ca.pem, to serve and call with TLS")
	token := flag.String("token", "", "token to send to peers, with -tls")
	flag.Parse()

	listener, err := net.Listen("tcp", *listen)
	if err != nil {
		log.Fatal(err)
	}
	self := "http://" + listener.Addr().String()
	var peerTransport http.RoundTripper = http.DefaultTransport
	if *tlsDir != "" {
		config := loadTLS(*tlsDir)
		self, listener = "https://"+listener.Addr().String(), tls.NewListener(listener, config)
		peerTransport = bearer{*token, &http.Transport{TLSClientConfig: &tls.Config{RootCAs: config.RootCAs}}}
	}
	fmt.Println(self)

	stdin := bufio.NewReader(os.Stdin)
	peers, err := stdin.ReadString('\n')
	if err != nil {
		log.Fatal("no peers on stdin: ", err)
	}
	pool := groupcache.NewHTTPPoolOpts(self, nil)
	pool.Transport = func(context.Context) http.RoundTripper { return peerTransport }
	// With Go's default of two idle connections per host, most gets under load would open a new connection.
	http.DefaultTransport.(*http.Transport).MaxIdleConnsPerHost = 64
	pool.Set(strings.Fields(peers)...)
	group := groupcache.NewGroup(*name, *capacity, groupcache.GetterFunc(
		func(ctx context.Context, key string, dest groupcache.Sink) error {
			return load(ctx, *origin+url.PathEscape(key), dest)
		}))

	go func() {
		for {
			peers, err := stdin.ReadString('\n')
			if err != nil {
				os.Exit(0)
			}
			pool.Set(strings.Fields(peers)...)
			fmt.Println("ready")
		}
	}()
	fmt.Println("ready")
	log.Fatal(http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := r.URL.Query().Get("key")
		switch {
		case strings.HasPrefix(r.URL.Path, "/_groupcache/"):
			pool.ServeHTTP(w, r)
		case r.URL.Path == "/get":
			var value []byte
			if err := group.Get(r.Context(), key, groupcache.AllocatingByteSliceSink(&value)); err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
				return
			}
			// Without these headers, net/http would sniff the type and send a large value in chunks.
			w.Header().Set("Content-Type", "application/octet-stream")
			w.Header().Set("Content-Length", strconv.Itoa(len(value)))
			w.Write(value)
		case r.URL.Path == "/owner":
			io.WriteString(w, owner(pool, self, key))
		default:
			http.NotFound(w, r)
		}
	})))
}

func loadTLS(dir string) *tls.Config {
	pair, err := tls.LoadX509KeyPair(dir+"/go.pem", dir+"/go-key.pem")
	if err != nil {
		log.Fatal(err)
	}
	authority, err := os.ReadFile(dir + "/ca.pem")
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// bearer adds a token to each request.
type bearer struct {
	token string
	next  http.RoundTripper
}

func (b bearer) RoundTrip(request *http.Request) (*http.Response, error) {
	request = request.Clone(request.Context())
	request.Header.Set("Authorization", "Bearer "+b.token)
	return b.next.RoundTrip(request)
}

// owner returns the URL of the key's owner. It asks the pool, because a separate ring might differ, and uses reflection
// because the URL is in a private field.
func owner(pool *groupcache.HTTPPool, self, key string) string {
	peer, remote := pool.PickPeer(key)
	if !remote {
		return self
	}
	base := reflect.ValueOf(peer).Elem().FieldByName("baseURL").String()
	return strings.TrimSuffix(base, "/_groupcache/")
}

func load(ctx context.Context, from string, dest groupcache.Sink) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, from, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the origin answered %s", response.Status)
	}
	return dest.SetBytes(body)
}
