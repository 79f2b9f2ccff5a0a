// Package quoratetest runs an etcd-compatible server for a test: in memory, on free ports, with time and faults under the test's control.
//
// It runs the binary that QUORATE_BIN names, or else the quorate in PATH. Every method fails the test on an error, so call them from the
// test's goroutine. This file has no dependencies, and is meant to be copied; it is licensed under the Apache License 2.0.
package quoratetest

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"testing"
	"time"
)

// The timeout is longer than the server's own limit for a control, so that its error is reported. The transport uses no proxy.
var client = &http.Client{Timeout: 2 * time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}

// Server is a running `quorate test-server`.
type Server struct {
	// Endpoints are the members' client URLs.
	Endpoints []string `json:"endpoints"`
	// ControlURL is the base URL of the control API.
	ControlURL string `json:"control"`
	// CAFile is set with --tls; CertFile and KeyFile also with --mutual-tls.
	CAFile   string `json:"ca_file"`
	CertFile string `json:"cert_file"`
	KeyFile  string `json:"key_file"`

	t testing.TB
}

// Fault applies to the next requests that match Method and Prefix. At least one of Error, Delay and LoseResponse must be set.
type Fault struct {
	// Method is a gRPC method, such as "Put". Empty: any of the KV service.
	Method string `json:"method,omitempty"`
	Prefix string `json:"prefix,omitempty"`
	// Count is the number of requests. 0 means 1.
	Count int `json:"count,omitempty"`
	// Error is the text of an error of etcd, such as rpctypes.ErrNoLeader.Error().
	Error string        `json:"error,omitempty"`
	Delay time.Duration `json:"-"`
	// LoseResponse executes the request before it fails.
	LoseResponse bool `json:"lose_response,omitempty"`
	// Member selects the requests at one member. Nil: at any.
	Member *int `json:"member,omitempty"`
	// EndStreams ends the open streams with Error, instead of failing later requests.
	EndStreams bool `json:"end_streams,omitempty"`
}

// Start starts a server, and returns when it serves. It ends with the test. The flags are those of `quorate test-server`, such as
// "--members=3".
func Start(t testing.TB, flags ...string) *Server {
	t.Helper()
	binary := os.Getenv("QUORATE_BIN")
	if binary == "" {
		binary = "quorate"
	}
	command := exec.Command(binary, append([]string{"test-server"}, flags...)...)
	command.Stderr = os.Stderr
	stdout, err := command.StdoutPipe()
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		t.Fatalf("failed to start quorate; install it, or set QUORATE_BIN: %v", err)
	}
	t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	server := &Server{t: t}
	if err := json.NewDecoder(stdout).Decode(server); err != nil {
		t.Fatalf("quorate test-server failed to start; standard error has the cause: %v", err)
	}
	return server
}

// Control calls a path of the control API with these fields, which may be nil, and returns its answer.
func (s *Server) Control(path string, fields map[string]any) map[string]any {
	s.t.Helper()
	if fields == nil {
		fields = map[string]any{}
	}
	return s.post(path, fields)
}

// Advance moves the clock of leases and tokens, and returns when the expiries are applied.
func (s *Server) Advance(by time.Duration) {
	s.t.Helper()
	s.Control("/advance", map[string]any{"seconds": by.Seconds()})
}

// AdvanceRenewing is like Advance, but spares the leases that an open client keeps alive.
func (s *Server) AdvanceRenewing(by time.Duration) {
	s.t.Helper()
	s.Control("/advance", map[string]any{"seconds": by.Seconds(), "renew": true})
}

// Expire ends one lease.
func (s *Server) Expire(lease int64) {
	s.t.Helper()
	s.Control("/expire", map[string]any{"lease": strconv.FormatInt(lease, 10)})
}

// ExpireKey ends the lease of a key.
func (s *Server) ExpireKey(key string) {
	s.t.Helper()
	s.Control("/expire", map[string]any{"key": key})
}

// Reset empties the store, starts all members, and removes the partition and the pending faults. Clients stay connected.
func (s *Server) Reset() {
	s.t.Helper()
	s.Control("/reset", nil)
}

// Checkpoint saves the state.
func (s *Server) Checkpoint(name string) {
	s.t.Helper()
	s.Control("/checkpoint", map[string]any{"name": name})
}

// Restore returns to a saved state.
func (s *Server) Restore(name string) {
	s.t.Helper()
	s.Control("/restore", map[string]any{"name": name})
}

// Inject adds a fault.
func (s *Server) Inject(fault Fault) {
	s.t.Helper()
	s.post("/faults", struct {
		Fault
		Seconds float64 `json:"delay_seconds,omitempty"`
	}{fault, fault.Delay.Seconds()})
}

// ClearFaults removes the pending faults.
func (s *Server) ClearFaults() {
	s.t.Helper()
	s.Control("/clear-faults", nil)
}

// Compact compacts the whole history, cancels all watches, and returns the revision.
func (s *Server) Compact() int64 {
	s.t.Helper()
	return int64(s.Control("/compact", nil)["revision"].(float64))
}

// DropConnections closes all client connections.
func (s *Server) DropConnections() {
	s.t.Helper()
	s.Control("/drop-connections", nil)
}

// StopMember stops a member as a crash would.
func (s *Server) StopMember(member int) {
	s.t.Helper()
	s.Control("/stop", map[string]any{"member": member})
}

// StartMember starts a stopped member on its data.
func (s *Server) StartMember(member int) {
	s.t.Helper()
	s.Control("/start", map[string]any{"member": member})
}

// MoveLeader transfers the leadership to a member.
func (s *Server) MoveLeader(member int) {
	s.t.Helper()
	s.Control("/move-leader", map[string]any{"member": member})
}

// LoseQuorum stops all members but the first running one.
func (s *Server) LoseQuorum() {
	s.t.Helper()
	s.Control("/lose-quorum", nil)
}

// RestoreQuorum starts all stopped members.
func (s *Server) RestoreQuorum() {
	s.t.Helper()
	s.Control("/restore-quorum", nil)
}

// Partition cuts these members off from the others.
func (s *Server) Partition(members ...int) {
	s.t.Helper()
	s.Control("/partition", map[string]any{"members": members})
}

// Heal ends the partition.
func (s *Server) Heal() {
	s.t.Helper()
	s.Control("/heal", nil)
}

// SetNoSpace raises or clears the NOSPACE alarm.
func (s *Server) SetNoSpace(raised bool) {
	s.t.Helper()
	s.Control("/nospace", map[string]any{"raised": raised})
}

// Leader returns the number of the leader, and whether there is one.
func (s *Server) Leader() (int, bool) {
	s.t.Helper()
	leader, ok := s.Control("/status", nil)["leader"].(float64)
	return int(leader), ok
}

// PendingFaults returns the number of requests for which faults are pending.
func (s *Server) PendingFaults() int {
	s.t.Helper()
	return int(s.Control("/status", nil)["pending_faults"].(float64))
}

func (s *Server) post(path string, fields any) (answer map[string]any) {
	s.t.Helper()
	check := func(err error) {
		s.t.Helper()
		if err != nil {
			s.t.Fatalf("control %s failed: %v", path, err)
		}
	}
	body, err := json.Marshal(fields)
	check(err)
	response, err := client.Post(s.ControlURL+path, "application/json", bytes.NewReader(body))
	check(err)
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	check(err)
	check(json.Unmarshal(body, &answer))
	if response.StatusCode != http.StatusOK {
		s.t.Fatalf("control %s failed: %v", path, answer["error"])
	}
	return answer
}
