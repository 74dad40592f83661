// Uses the server at the first argument with etcd's own Go client. It prints no revision or id.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func refused[T any](_ T, err error) { fmt.Println("refused:", err) }

func keys(client *etcd.Client) {
	first := must(client.Put(ctx, "app/a", "1")).Header.Revision
	events := client.Watch(ctx, "app/", etcd.WithPrefix(), etcd.WithPrevKV(), etcd.WithRev(first))
	fmt.Println(string(must(client.Put(ctx, "app/a", "2", etcd.WithPrevKV())).PrevKv.Value))
	isNew := etcd.Compare(etcd.CreateRevision("app/b"), "=", 0)
	for range 2 {
		fmt.Println(must(client.Txn(ctx).If(isNew).Then(etcd.OpPut("app/b", "3")).Commit()).Succeeded)
	}
	lease := must(client.Grant(ctx, 600)).ID
	must(client.Put(ctx, "app/leased", "4", etcd.WithLease(lease)))
	fmt.Println((<-must(client.KeepAlive(ctx, lease))).TTL)
	must(client.Revoke(ctx, lease))
	refused(client.Put(ctx, "app/leased", "5", etcd.WithLease(lease)))
	refused(client.Get(ctx, "app/a", etcd.WithRev(1<<60)))
	for count := 0; count < 5; {
		for _, event := range (<-events).Events {
			fmt.Println(event.Type, string(event.Kv.Key), string(event.Kv.Value), event.PrevKv != nil)
			count++
		}
	}
}

// Sends more at once than the windows of flow control hold.
func load(client *etcd.Client) {
	var calls sync.WaitGroup
	for number := range 1000 {
		calls.Go(func() {
			size := 10
			if number%50 == 0 {
				size = 1 << 20
			}
			must(client.Put(ctx, fmt.Sprint("load/", number), strings.Repeat("x", size)))
		})
	}
	calls.Wait()
	size := 0
	for _, pair := range must(client.Get(ctx, "load/", etcd.WithPrefix())).Kvs {
		size += len(pair.Value)
	}
	fmt.Println(size, must(client.Delete(ctx, "load/", etcd.WithPrefix())).Deleted)
}

func recipes(client *etcd.Client) {
	one, other := must(concurrency.NewSession(client)), must(concurrency.NewSession(client))
	held, waiting := concurrency.NewMutex(one, "lock"), concurrency.NewMutex(other, "lock")
	brief, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	fmt.Println(held.Lock(ctx), waiting.TryLock(ctx), waiting.Lock(brief) != nil)
	fmt.Println(held.Unlock(ctx), waiting.Lock(ctx))
	election := concurrency.NewElection(one, "vote")
	fmt.Println(election.Campaign(ctx, "first"), string(must(election.Leader(ctx)).Kvs[0].Value))
	fmt.Println(one.Close(), concurrency.NewElection(other, "vote").Campaign(ctx, "second"), other.Close())
}

func main() {
	client := must(etcd.New(etcd.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()}))
	keys(client)
	load(client)
	recipes(client)
	fmt.Println("done")
}
