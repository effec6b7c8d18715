// The golang/groupcache benchmark: a server that holds every key, and a client that caches none. Both are controlled
// through lines on stdin; see process.rs.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand"
	"net"
	"net/http"
	"os"
	"sort"
	"sync"
	"time"

	"github.com/golang/groupcache"
)

const groupName = "things"

// One in this many responses is compared in full, as in keys.rs.
const comparedPart = 64

// Large enough for all keys and values.
const capacity = 2 << 30

var (
	keys     = flag.Int("keys", 0, "how many keys there are")
	valueLen = flag.Int("value-len", 0, "bytes of a value")
	exponent = flag.Float64("exponent", 0, "of the Zipf distribution that keys are drawn from; 0 is the uniform one")
	address  = flag.String("ask", "", "whom to ask; serves if this is empty")
)

func main() {
	flag.Parse()
	if *address == "" {
		serve()
	} else {
		ask()
	}
}

func key(index int) string {
	return fmt.Sprintf("key:%012d", index)
}

func value(key string) []byte {
	return bytes.Repeat([]byte(key), *valueLen/len(key)+1)[:*valueLen]
}

func serve() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	pool := groupcache.NewHTTPPoolOpts("http://"+listener.Addr().String(), nil)
	group := groupcache.NewGroup(groupName, capacity, groupcache.GetterFunc(
		func(_ context.Context, key string, dest groupcache.Sink) error {
			return dest.SetBytes(value(key))
		}))
	for index := 0; index < *keys; index++ {
		var view groupcache.ByteView
		if err := group.Get(context.Background(), key(index), groupcache.ByteViewSink(&view)); err != nil {
			log.Fatal(err)
		}
	}
	go func() {
		log.Fatal(http.Serve(listener, pool))
	}()
	fmt.Println(listener.Addr(), os.Getpid())
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fmt.Println(group.Stats.ServerRequests.Get())
	}
}

// ask runs the client. Its group has zero capacity, so every get goes to the server.
func ask() {
	pool := groupcache.NewHTTPPoolOpts("http://asking", nil)
	// Keep one connection open per caller. With Go's default of two, almost every get would open a new one.
	transport := &http.Transport{MaxIdleConnsPerHost: 1024, DisableCompression: true}
	pool.Transport = func(context.Context) http.RoundTripper { return transport }
	pool.Set("http://" + *address)
	group := groupcache.NewGroup(groupName, 0, groupcache.GetterFunc(
		func(context.Context, string, groupcache.Sink) error {
			return errors.New("the asking node is to load nothing")
		}))
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var callers, millis, seed int
		if _, err := fmt.Sscan(lines.Text(), &callers, &millis, &seed); err != nil {
			log.Fatal(err)
		}
		line, err := json.Marshal(turn(group, callers, time.Duration(millis)*time.Millisecond, int64(seed)))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(line))
	}
}

type measured struct {
	Gets    int     `json:"gets"`
	Copied  int64   `json:"copied"`
	Shared  int64   `json:"shared"`
	Wrong   int     `json:"wrong"`
	Seconds float64 `json:"seconds"`
	P50     float64 `json:"p50_us"`
	P99     float64 `json:"p99_us"`
	P999    float64 `json:"p999_us"`
}

func turn(group *groupcache.Group, callers int, duration time.Duration, seed int64) measured {
	var wait sync.WaitGroup
	copied, shared := unsent(group)
	latencies := make([][]time.Duration, callers)
	wrong := make([]int, callers)
	started := time.Now()
	for caller := 0; caller < callers; caller++ {
		wait.Add(1)
		go func(caller int) {
			defer wait.Done()
			random := rand.New(rand.NewSource(seed + int64(caller)))
			draw := ranks(random)
			for from := time.Now(); from.Sub(started) < duration; {
				if !get(group, draw()) {
					wrong[caller]++
				}
				now := time.Now()
				latencies[caller] = append(latencies[caller], now.Sub(from))
				from = now
			}
		}(caller)
	}
	wait.Wait()
	total := measured{Seconds: time.Since(started).Seconds()}
	total.Copied, total.Shared = unsent(group)
	total.Copied -= copied
	total.Shared -= shared
	var all []time.Duration
	for caller := range latencies {
		all = append(all, latencies[caller]...)
		total.Wrong += wrong[caller]
	}
	sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
	total.Gets = len(all)
	at := func(quantile float64) float64 {
		return float64(all[int(quantile*float64(len(all)-1))].Nanoseconds()) / 1000
	}
	total.P50, total.P99, total.P999 = at(0.5), at(0.99), at(0.999)
	return total
}

// unsent counts the gets that sent no request: cache hits, and gets that shared another caller's request.
func unsent(group *groupcache.Group) (copied, shared int64) {
	return group.Stats.CacheHits.Get(), group.Stats.Loads.Get() - group.Stats.LoadsDeduped.Get()
}

// ranks returns a sampler of key indices, with 0 the most frequent. Go's Zipf requires an exponent above 1, so this
// uses the rejection-inversion method cited in crates/bench/src/zipf.rs, without its special handling of exponents
// near 1.
func ranks(random *rand.Rand) func() int {
	if *exponent == 0 {
		return func() int { return random.Intn(*keys) }
	}
	rest := 1 - *exponent
	weight := func(x float64) float64 { return math.Pow(x, -*exponent) }
	integral := func(x float64) float64 { return (math.Pow(x, rest) - 1) / rest }
	inverse := func(area float64) float64 { return math.Pow(1+area*rest, 1/rest) }
	if rest == 0 {
		integral, inverse = math.Log, math.Exp
	}
	first, last := integral(1.5)-1, integral(float64(*keys)+0.5)
	return func() int {
		for {
			area := last + random.Float64()*(first-last)
			rank := math.Max(1, math.Min(math.Floor(inverse(area)+0.5), float64(*keys)))
			if area >= integral(rank+0.5)-weight(rank) {
				return int(rank) - 1
			}
		}
	}
}

// get reports whether the correct value was returned.
func get(group *groupcache.Group, index int) bool {
	key := key(index)
	var view groupcache.ByteView
	if err := group.Get(context.Background(), key, groupcache.ByteViewSink(&view)); err != nil {
		return false
	}
	if view.Len() != *valueLen || !view.Slice(0, len(key)).EqualString(key) {
		return false
	}
	return index%comparedPart != 0 || view.EqualBytes(value(key))
}
