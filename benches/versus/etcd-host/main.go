// A program that embeds an etcd member, and calls it without a socket. It is etcd's side of
// `versus --library`; library.rs describes its arguments and its commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

// These equal QUOTA_BYTES, LOAD_BATCH and LIST_KEYS on the Rust side.
const (
	quotaBytes = 16 << 30
	loadBatch  = 100
	listKeys   = 100
)

type host struct {
	client *clientv3.Client
	keys   int
	value  string
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) error {
	if len(args) < 5 {
		return errors.New("usage: etcd-host DIR KEYS VALUE INDEX PEER_PORT...")
	}
	keys, keysErr := strconv.Atoi(args[1])
	index, indexErr := strconv.Atoi(args[3])
	if err := errors.Join(keysErr, indexErr); err != nil {
		return err
	}

	member, err := embed.StartEtcd(config(args[0], index, args[4:]))
	if err != nil {
		return err
	}
	<-member.Server.ReadyNotify()
	fmt.Println("etcd", version.Version)

	h := host{client: v3client.New(member.Server), keys: keys, value: args[2]}
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		var response any
		switch command := commands.Text(); command {
		case "leads":
			response = member.Server.Leader() == member.Server.MemberID()
		case "fill":
			response, err = "done", h.fill()
		default:
			response, err = h.load(command)
		}
		if err != nil {
			return err
		}
		fmt.Println(response)
	}
	return nil
}

func config(dir string, index int, peerPorts []string) *embed.Config {
	loopback := func(port string) []url.URL { return []url.URL{{Scheme: "http", Host: "127.0.0.1:" + port}} }
	var cluster []string
	for name, port := range peerPorts {
		cluster = append(cluster, fmt.Sprintf("%d=%s", name, &loopback(port)[0]))
	}

	config := embed.NewConfig()
	config.Name = strconv.Itoa(index)
	config.Dir = dir
	config.InitialCluster = strings.Join(cluster, ",")
	config.ListenPeerUrls = loopback(peerPorts[index])
	config.AdvertisePeerUrls = config.ListenPeerUrls
	config.ListenClientUrls = loopback("0")
	config.AdvertiseClientUrls = config.ListenClientUrls
	config.QuotaBackendBytes = quotaBytes
	config.LogLevel = "error"
	return config
}

func key(number int) string {
	return fmt.Sprintf("/versus/things/%08d", number)
}

func (h host) fill() error {
	for first := 0; first < h.keys; first += loadBatch {
		var puts []clientv3.Op
		for number := first; number < min(first+loadBatch, h.keys); number++ {
			puts = append(puts, clientv3.OpPut(key(number), h.value))
		}
		if _, err := h.client.Txn(context.Background()).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

// load runs a command of the form "CALL TASKS MILLISECONDS". It returns the number of calls, and the seconds that they took.
func (h host) load(command string) (string, error) {
	var call string
	var tasks, milliseconds int
	if _, err := fmt.Sscan(command, &call, &tasks, &milliseconds); err != nil {
		return "", fmt.Errorf("invalid command %q: %w", command, err)
	}

	var isOver atomic.Bool
	var calls atomic.Int64
	outcomes := make(chan error)
	began := time.Now()
	for range tasks {
		go func() {
			var count int64
			var err error
			for ; err == nil && !isOver.Load(); count++ {
				err = h.call(call)
			}
			calls.Add(count)
			outcomes <- err
		}()
	}

	time.Sleep(time.Duration(milliseconds) * time.Millisecond)
	isOver.Store(true)
	var err error
	for range tasks {
		err = errors.Join(err, <-outcomes)
	}
	return fmt.Sprint(calls.Load(), time.Since(began).Seconds()), err
}

func (h host) call(call string) error {
	switch call {
	case "put":
		_, err := h.client.Put(context.Background(), key(rand.IntN(h.keys)), h.value)
		return err
	case "get":
		return h.read(1, key(rand.IntN(h.keys)))
	case "list":
		// Without its last two digits, a key is the prefix of a hundred keys.
		first := key(rand.IntN(h.keys/listKeys) * listKeys)
		return h.read(listKeys, first[:len(first)-2], clientv3.WithPrefix())
	case "mirror":
		// etcd has no mirror. Its cheapest read is a serializable one.
		return h.read(1, key(rand.IntN(h.keys)), clientv3.WithSerializable())
	}
	return fmt.Errorf("there is no call %q", call)
}

func (h host) read(expected int, key string, options ...clientv3.OpOption) error {
	response, err := h.client.Get(context.Background(), key, options...)
	if err == nil && len(response.Kvs) != expected {
		return fmt.Errorf("%d keys were found instead of %d", len(response.Kvs), expected)
	}
	return err
}
