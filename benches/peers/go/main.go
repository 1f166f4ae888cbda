// The worker for redsync, rueidislock and redislock. See ../protocol.rs for the protocol.
package main

import (
	"bufio"
	"context"
	"fmt"
	"math"
	"net"
	"net/url"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
	_ "unsafe" // Required by go:linkname.

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	syncredis "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

const ttl = 30 * time.Second

// now reads CLOCK_MONOTONIC without a system call, like the other workers.
//
//go:linkname now runtime.nanotime
func now() int64

// sleep avoids time.Sleep, which rounds up to milliseconds and would lengthen the holds.
func sleep(nanos int64) {
	remaining := syscall.NsecToTimespec(nanos)
	for nanos > 0 && syscall.Nanosleep(&remaining, &remaining) == syscall.EINTR {
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func parse(word string) int64 {
	return must(strconv.ParseInt(word, 10, 64))
}

func newLocker(library string, urls []string, shared bool) func(name string) (unlock func()) {
	ctx := context.Background()
	switch library {
	case "redsync-default", "redsync-1ms", "redsync-1ms-failfast":
		var pools []syncredis.Pool
		for _, node := range urls {
			pools = append(pools, goredis.NewPool(redis.NewClient(must(redis.ParseURL(node)))))
		}
		options := []redsync.Option{redsync.WithExpiry(ttl), redsync.WithTries(math.MaxInt)}
		if library != "redsync-default" {
			options = append(options, redsync.WithRetryDelay(time.Millisecond))
		}
		options = append(options, redsync.WithFailFast(library == "redsync-1ms-failfast"))
		locks := redsync.New(pools...)
		return func(name string) func() {
			mutex := locks.NewMutex(name, options...)
			check(mutex.Lock())
			return func() { must(mutex.Unlock()) }
		}
	case "rueidislock":
		// Keep the default KeyMajority: with 1, version 1.0.80 hangs under contention.
		options := rueidislock.LockerOption{
			ClientOption:   rueidis.ClientOption{InitAddress: []string{must(url.Parse(urls[0])).Host}},
			NoLoopTracking: true,
		}
		if shared {
			// A batch's requests can outlast the default of 20 ms, after which an acquire hangs.
			options.TryNextAfter = time.Second
		}
		locks := must(rueidislock.NewLocker(options))
		return func(name string) func() {
			_, unlock, err := locks.WithContext(ctx, name)
			check(err)
			return unlock
		}
	case "redislock":
		locks := redislock.New(redis.NewClient(must(redis.ParseURL(urls[0]))))
		options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(100 * time.Millisecond)}
		return func(name string) func() {
			lock := must(locks.Obtain(ctx, name, ttl, options))
			return func() { check(lock.Release(ctx)) }
		}
	}
	panic("unknown library: " + library)
}

func main() {
	library, singleThreaded := strings.CutSuffix(os.Args[2], "-1p")
	if singleThreaded {
		runtime.GOMAXPROCS(1)
	}
	ports := strings.Split(os.Args[1], ",")
	lock := newLocker(library, os.Args[3:], len(ports) > 1)
	var workers sync.WaitGroup
	for _, port := range ports {
		workers.Go(func() { serve(port, lock) })
	}
	workers.Wait()
}

func serve(port string, lock func(name string) (unlock func())) {
	harness := must(net.Dial("tcp", "127.0.0.1:"+port))
	defer func() {
		if err := recover(); err != nil {
			fmt.Fprintf(harness, "error %q\n", err)
		}
		harness.Close()
	}()
	var unlock func()
	var samples []int64
	for lines := bufio.NewScanner(harness); lines.Scan(); {
		switch words := strings.Fields(lines.Text()); words[0] {
		case "lock":
			unlock = lock(words[1])
			fmt.Fprintln(harness, now())
		case "unlock":
			releasing := now()
			unlock()
			fmt.Fprintln(harness, releasing)
		case "run":
			end, pause, holds := parse(words[2]), parse(words[3]), words[4:]
			samples = samples[:0]
			for i := 0; i == 0 || now() < end; i++ {
				hold := parse(holds[i%len(holds)])
				name := words[1]
				if strings.HasSuffix(name, ":") {
					name += strconv.Itoa(i)
				}
				started := now()
				unlock = lock(name)
				acquired := now()
				sleep(hold)
				releasing := now()
				unlock()
				samples = append(samples, started, acquired, releasing, now())
				sleep(pause)
			}
			fmt.Fprintln(harness)
		case "samples":
			fmt.Fprintln(harness, strings.Trim(fmt.Sprint(samples), "[]"))
		default:
			panic("unknown command: " + words[0])
		}
	}
}
