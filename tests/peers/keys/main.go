// Contends for a lock or a semaphore of Consul's Go library. Exits with 0 if its guarantees hold.
//
// Usage: locks PREFIX. CONSUL_HTTP_ADDR names the agent.
package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

const contenders, turns, slots = 6, 5, 2

var client = must(api.NewClient(api.DefaultConfig()))

// guard is a lock or a semaphore, with the session that it uses.
type guard struct {
	session string
	acquire func(stop <-chan struct{}) (lost <-chan struct{}, err error)
	release func() error
	destroy func() error
}

func must[T any](value T, err error) T {
	expect(err == nil, "%v", err)
	return value
}

func expect(holds bool, format string, arguments ...any) {
	if !holds {
		log.Panicf(format, arguments...)
	}
}

func newSession(behavior string) string {
	// The library omits a LockDelay of 0 from the request, so the server would use its default of 15 s.
	entry := api.SessionEntry{TTL: "60s", Behavior: behavior, LockDelay: time.Millisecond}
	id, _, err := client.Session().Create(&entry, nil)
	return must(id, err)
}

func newLock(key string) guard {
	session := newSession(api.SessionBehaviorRelease)
	lock := must(client.LockOpts(&api.LockOptions{Key: key, Session: session}))
	return guard{session, lock.Lock, lock.Unlock, lock.Destroy}
}

func newSemaphore(prefix string) guard {
	session := newSession(api.SessionBehaviorDelete)
	semaphore := must(client.SemaphoreOpts(&api.SemaphoreOptions{Prefix: prefix, Limit: slots, Session: session}))
	return guard{session, semaphore.Acquire, semaphore.Release, semaphore.Destroy}
}

// contend has several goroutines repeatedly run `work` while holding a guard.
// It returns the peak number of concurrent holders.
func contend(newGuard func() guard, work func()) (most int32) {
	var holders atomic.Int32
	var all sync.WaitGroup
	seen := make(chan int32, contenders*turns)
	for range contenders {
		all.Go(func() {
			guard := newGuard()
			for range turns {
				must(guard.acquire(nil))
				seen <- holders.Add(1)
				work()
				holders.Add(-1)
				must(0, guard.release())
			}
		})
	}
	all.Wait()
	close(seen)
	for count := range seen {
		most = max(most, count)
	}
	return most
}

// count reads the number stored at `key`, or 0 if the key is missing. A read that is not stale sees each earlier write.
func count(key string) int {
	pair, _, err := client.KV().Get(key, nil)
	if must(pair, err) == nil {
		return 0
	}
	return must(strconv.Atoi(string(pair.Value)))
}

// lose destroys the session of one of `limit` holders. That holder must notice, and a waiter must take over.
func lose(newGuard func() guard, limit int) {
	holders := make([]guard, limit)
	var lost <-chan struct{}
	for number := range holders {
		holders[number] = newGuard()
		lost = must(holders[number].acquire(nil))
	}
	waiter, acquired := newGuard(), make(chan struct{})
	go func() {
		must(waiter.acquire(nil))
		close(acquired)
	}()
	select {
	case <-acquired:
		log.Panic("one holder too many")
	case <-lost:
		log.Panic("lost without a cause")
	case <-time.After(time.Second):
	}

	must(client.Session().Destroy(holders[limit-1].session, nil))
	<-lost
	<-acquired
	for _, holder := range append(holders[:limit-1], waiter) {
		must(0, holder.release())
	}
	must(0, waiter.destroy())
}

func main() {
	time.AfterFunc(2*time.Minute, func() { log.Panic("not done in time") })
	prefix := os.Args[1]
	lock := func() guard { return newLock(prefix + "/lock") }
	semaphore := func() guard { return newSemaphore(prefix + "/semaphore") }

	counter := prefix + "/counter"
	most := contend(lock, func() {
		next := strconv.Itoa(count(counter) + 1)
		must(client.KV().Put(&api.KVPair{Key: counter, Value: []byte(next)}, nil))
	})
	expect(most == 1, "%d held the lock at once", most)
	expect(count(counter) == contenders*turns, "the counter is %d", count(counter))
	lose(lock, 1)

	most = contend(semaphore, func() { time.Sleep(100 * time.Millisecond) })
	expect(most <= slots, "%d held the semaphore at once", most)
	lose(semaphore, slots)

	left, _, err := client.KV().Keys(prefix+"/", "", nil)
	expect(len(must(left, err)) == 1, "more than the counter is left: %v", left)
	fmt.Printf("%d turns of %d contenders each at a lock and a semaphore\n", turns, contenders)
}
