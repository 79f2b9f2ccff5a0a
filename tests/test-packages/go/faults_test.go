// The Go package, and the errors that etcd's client reports for each control.
package faults

import (
	"context"
	"errors"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"quorate/quoratetest"
)

func connect(t *testing.T, endpoints []string) (*clientv3.Client, context.Context) {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	expect(t, err, nil)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(func() {
		cancel()
		client.Close()
	})
	return client, ctx
}

func expect(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func expectCount(t *testing.T, client *clientv3.Client, key string, want int64) {
	t.Helper()
	found, err := client.Get(client.Ctx(), key)
	if err != nil || found.Count != want {
		t.Fatalf("get %s: %v, %v; want %d keys", key, found, err, want)
	}
}

func TestLeaseOfAnHourExpires(t *testing.T) {
	server := quoratetest.Start(t)
	client, ctx := connect(t, server.Endpoints)
	lease, err := client.Grant(ctx, 3600)
	expect(t, err, nil)
	_, err = client.Put(ctx, "lock", "mine", clientv3.WithLease(lease.ID))
	expect(t, err, nil)
	server.Advance(time.Hour)
	expectCount(t, client, "lock", 0)
	_, err = client.KeepAliveOnce(ctx, lease.ID)
	expect(t, err, rpctypes.ErrLeaseNotFound)
}

func TestInjectedErrors(t *testing.T) {
	server := quoratetest.Start(t)
	client, ctx := connect(t, server.Endpoints)
	for _, want := range []error{
		rpctypes.ErrNoLeader, rpctypes.ErrLeaderChanged, rpctypes.ErrTimeout, rpctypes.ErrTimeoutDueToLeaderFail, rpctypes.ErrNoSpace,
		rpctypes.ErrTooManyRequests, rpctypes.ErrPermissionDenied, rpctypes.ErrCompacted, rpctypes.ErrLeaseNotFound, rpctypes.ErrCorrupt,
	} {
		server.Inject(quoratetest.Fault{Method: "Put", Error: want.Error()})
		_, err := client.Put(ctx, "key", "")
		if err == nil || err.Error() != want.Error() && status.Convert(err).Message() != want.Error() {
			t.Fatalf("got %v, want %v", err, want)
		}
		// etcd sends this one with the code Unknown, which its client does not convert.
		if want != rpctypes.ErrTooManyRequests {
			expect(t, err, want)
		}
	}
	expectCount(t, client, "key", 0)
}

func TestDelayAndLostResponse(t *testing.T) {
	server := quoratetest.Start(t)
	client, ctx := connect(t, server.Endpoints)
	server.Inject(quoratetest.Fault{Prefix: "a", LoseResponse: true})
	_, err := client.Put(ctx, "a", "")
	expect(t, err, rpctypes.ErrTimeout)
	expectCount(t, client, "a", 1)

	server.Inject(quoratetest.Fault{Method: "Put", Delay: time.Hour})
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, err = client.Put(short, "b", ""); status.Code(err) != codes.DeadlineExceeded {
		expect(t, err, context.DeadlineExceeded)
	}
	expectCount(t, client, "b", 0)
}

func TestWatchResumesAfterDroppedConnectionAndEndsWithCompaction(t *testing.T) {
	server := quoratetest.Start(t)
	client, ctx := connect(t, server.Endpoints)
	watch := client.Watch(ctx, "key", clientv3.WithRev(2))
	server.DropConnections()
	writer, _ := connect(t, server.Endpoints)
	_, err := writer.Put(ctx, "key", "")
	expect(t, err, nil)
	if response := <-watch; len(response.Events) != 1 {
		t.Fatalf("got %v, want one event", response)
	}
	server.Compact()
	response := <-watch
	expect(t, response.Err(), rpctypes.ErrCompacted)
}

func TestNoSpaceAndReset(t *testing.T) {
	server := quoratetest.Start(t)
	client, ctx := connect(t, server.Endpoints)
	server.SetNoSpace(true)
	_, err := client.Put(ctx, "key", "")
	expect(t, err, rpctypes.ErrNoSpace)
	server.Reset()
	_, err = client.Put(ctx, "key", "")
	expect(t, err, nil)
}

func TestOneClientSurvives2000Resets(t *testing.T) {
	server := quoratetest.Start(t, "--root-password=secret")
	client, err := clientv3.New(clientv3.Config{Endpoints: server.Endpoints, Username: "root", Password: "secret"})
	expect(t, err, nil)
	defer client.Close()
	for range 2000 {
		server.Reset()
		put, err := client.Put(t.Context(), "key", "")
		if err != nil || put.Header.Revision != 2 {
			t.Fatalf("after a reset: %v, %v", put, err)
		}
	}
}

func TestSessionEndsAtOnce(t *testing.T) {
	server := quoratetest.Start(t)
	client, _ := connect(t, server.Endpoints)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(3600))
	expect(t, err, nil)
	server.AdvanceRenewing(2 * time.Hour)
	server.Expire(int64(session.Lease()))
	select {
	case <-session.Done():
	case <-time.After(time.Minute):
		t.Fatal("the session has not ended")
	}
}

func TestPartitionedMemberHasNoLeader(t *testing.T) {
	server := quoratetest.Start(t, "--members=3")
	client, ctx := connect(t, server.Endpoints[:1])
	server.Partition(0)
	if leader, ok := server.Leader(); !ok || leader == 0 {
		t.Fatalf("the leader is %d, %v", leader, ok)
	}
	_, err := client.Put(clientv3.WithRequireLeader(ctx), "key", "")
	expect(t, err, rpctypes.ErrNoLeader)
	server.Heal()
	_, err = client.Put(ctx, "key", "")
	expect(t, err, nil)
}

func TestLeaderChangeAndLostQuorum(t *testing.T) {
	server := quoratetest.Start(t, "--members=3")
	client, ctx := connect(t, server.Endpoints[:1])
	server.MoveLeader(2)
	_, err := client.MoveLeader(ctx, 1)
	expect(t, err, rpctypes.ErrNotLeader)
	server.StopMember(2)
	_, err = client.Put(ctx, "key", "")
	expect(t, err, nil)
	server.StartMember(2)

	watch := client.Watch(clientv3.WithRequireLeader(ctx), "other")
	server.LoseQuorum()
	_, err = client.Put(clientv3.WithRequireLeader(ctx), "key", "")
	expect(t, err, rpctypes.ErrNoLeader)
	response := <-watch
	expect(t, response.Err(), rpctypes.ErrNoLeader)
	server.RestoreQuorum()
	expectCount(t, client, "key", 1)
}
