// Closed-loop load on etcd: every client sends its next operation when it has the answer to the last.
//
// It prints the same lines as the loads in Python, described in benchmarks/loads/closed_loop.py. The task is the only
// argument, as JSON. With ETCDCTL_CACERT and ETCDCTL_USER in the environment it uses TLS and logs in, as etcdctl does.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"math/rand"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"
)

type task struct {
	Endpoints   []string `json:"endpoints"`
	Kind        string   `json:"kind"`
	Clients     int      `json:"clients"`
	Connections int      `json:"connections"`
	Seconds     float64  `json:"seconds"`
	Warmup      float64  `json:"warmup_seconds"`
	Timeout     float64  `json:"timeout_seconds"`
	Attempt     float64  `json:"attempt_seconds"`
	Keys        int      `json:"keys"`
	ValueBytes  int      `json:"value_bytes"`
	Seed        int64    `json:"seed"`
}

type outcome struct {
	Seconds    float64      `json:"seconds"`
	CPUSeconds float64      `json:"cpu_seconds"`
	Latencies  []int64      `json:"latencies_us"`
	Errors     int          `json:"errors"`
	FirstError string       `json:"first_error"`
	Gaps       [][2]float64 `json:"gaps"`
}

// gapRecorder records the times without an answer longer than gapSeconds.
type gapRecorder struct {
	sync.Mutex
	latest time.Time
	gaps   [][2]float64
}

const gapSeconds = 0.02

func (recorder *gapRecorder) answered(now time.Time) {
	recorder.Lock()
	defer recorder.Unlock()
	if now.Sub(recorder.latest).Seconds() > gapSeconds {
		recorder.gaps = append(recorder.gaps, [2]float64{sinceEpoch(recorder.latest), sinceEpoch(now)})
	}
	if now.After(recorder.latest) {
		recorder.latest = now
	}
}

func sinceEpoch(moment time.Time) float64 { return float64(moment.UnixNano()) / 1e9 }

// fillTogether stays below the number of operations that etcd allows in one transaction, which is 128.
const fillTogether = 100

func key(number int) string { return fmt.Sprintf("bench/%08d", number) }

func main() {
	var job task
	if len(os.Args) != 2 {
		fail("one argument: the task as JSON")
	}
	if err := json.Unmarshal([]byte(os.Args[1]), &job); err != nil {
		fail(err.Error())
	}
	value := strings.Repeat("v", job.ValueBytes)
	switch job.Kind {
	case "ready":
		ready(job, value)
		printOutcome(outcome{Latencies: []int64{}, Gaps: [][2]float64{}})
	case "fill":
		printOutcome(fill(job, value))
	default:
		printOutcome(measure(job, value))
	}
}

// ready returns when one put was acknowledged.
func ready(job task, value string) {
	client := connected(job.Endpoints)
	for deadline := time.Now().Add(seconds(job.Timeout)); time.Now().Before(deadline); {
		limited, done := context.WithTimeout(context.Background(), time.Second)
		_, err := client.Put(limited, "bench/ready", value)
		done()
		if err == nil {
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
	fail("not ready in time")
}

// fill puts every key once, as fast as transactions allow.
func fill(job task, value string) outcome {
	client := connected(job.Endpoints)
	began := time.Now()
	chunks := make(chan int)
	var workers sync.WaitGroup
	for worker := 0; worker < 8; worker++ {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for first := range chunks {
				last := first + fillTogether
				if last > job.Keys {
					last = job.Keys
				}
				if err := putTogether(client, first, last, value); err != nil {
					fail(err.Error())
				}
			}
		}()
	}
	for first := 0; first < job.Keys; first += fillTogether {
		chunks <- first
	}
	close(chunks)
	workers.Wait()
	return outcome{Seconds: time.Since(began).Seconds(), Latencies: []int64{}, Gaps: [][2]float64{}}
}

func measure(job task, value string) outcome {
	connections := make([]*etcd, job.Connections)
	for number := range connections {
		connections[number] = connected(job.Endpoints)
	}
	var result outcome
	limit, done := context.WithTimeout(context.Background(), seconds(job.Warmup+job.Seconds+job.Timeout))
	defer done()
	operations := make([]func() error, job.Clients)
	if job.Kind != "put" && job.Kind != "get" {
		for number := range operations {
			operations[number] = begin(limit, connections[number%len(connections)], job, int64(number), value)
		}
	}
	began := time.Now().Add(seconds(job.Warmup))
	ends := began.Add(seconds(job.Seconds))

	recorder := &gapRecorder{latest: began, gaps: [][2]float64{}}
	results := make([]outcome, job.Clients)
	var clients sync.WaitGroup
	for number := 0; number < job.Clients; number++ {
		clients.Add(1)
		go func(number int) {
			defer clients.Done()
			client := connections[number%len(connections)]
			results[number] = loop(limit, client, job, int64(number), value, operations[number], began, ends, recorder)
		}(number)
	}
	time.Sleep(time.Until(began))
	fmt.Println("begin")
	cpu := cpuSeconds()
	time.Sleep(time.Until(ends))
	result.CPUSeconds = cpuSeconds() - cpu
	result.Seconds = time.Since(began).Seconds()
	fmt.Println("end")
	clients.Wait()
	recorder.answered(ends) // for an outage that has not ended
	result.Gaps = recorder.gaps
	for _, each := range results {
		result.Latencies = append(result.Latencies, each.Latencies...)
		result.Errors += each.Errors
		if result.FirstError == "" {
			result.FirstError = each.FirstError
		}
	}
	return result
}

func loop(
	limit context.Context, client *etcd, job task, number int64, value string, operation func() error,
	began, ends time.Time, recorder *gapRecorder,
) outcome {
	chance := rand.New(rand.NewSource(job.Seed<<20 + number))
	result := outcome{Latencies: []int64{}}
	for {
		start := time.Now()
		if !start.Before(ends) {
			return result
		}
		var err error
		if operation != nil {
			err = operation()
		} else if job.Kind == "get" {
			answer, wrong := client.Get(limit, key(chance.Intn(job.Keys)))
			err = wrong
			if err == nil && (len(answer.Kvs) != 1 || len(answer.Kvs[0].Value) != job.ValueBytes) {
				err = fmt.Errorf("a key that was filled has no value")
			}
		} else if job.Attempt > 0 {
			limited, done := context.WithTimeout(limit, seconds(job.Attempt))
			_, err = client.Put(limited, key(chance.Intn(job.Keys)), value)
			done()
		} else {
			_, err = client.Put(limit, key(chance.Intn(job.Keys)), value)
		}
		now := time.Now()
		switch {
		case err != nil:
			result.Errors++
			if result.FirstError == "" {
				result.FirstError = err.Error()
			}
			time.Sleep(10 * time.Millisecond)
		case !now.Before(began) && !now.After(ends):
			result.Latencies = append(result.Latencies, now.Sub(start).Microseconds())
			recorder.answered(now)
		}
	}
}

// login returns the settings of TLS, or nil, and the name and the password of the user.
func login() (*tls.Config, string, string) {
	file := os.Getenv("ETCDCTL_CACERT")
	if file == "" {
		return nil, "", ""
	}
	certificates, err := os.ReadFile(file)
	if err != nil {
		fail(err.Error())
	}
	trusted := x509.NewCertPool()
	trusted.AppendCertsFromPEM(certificates)
	user, password, _ := strings.Cut(os.Getenv("ETCDCTL_USER"), ":")
	return &tls.Config{RootCAs: trusted}, user, password
}

func connected(endpoints []string) *etcd {
	client, err := connect(endpoints)
	if err != nil {
		fail(err.Error())
	}
	return client
}

func cpuSeconds() float64 {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		fail(err.Error())
	}
	total := time.Duration(used.Utime.Nano() + used.Stime.Nano())
	return total.Seconds()
}

func seconds(figure float64) time.Duration { return time.Duration(figure * float64(time.Second)) }

func printOutcome(result outcome) {
	if err := json.NewEncoder(os.Stdout).Encode(result); err != nil {
		fail(err.Error())
	}
}

func fail(reason string) {
	fmt.Fprintln(os.Stderr, "etcd load: "+reason)
	os.Exit(1)
}
