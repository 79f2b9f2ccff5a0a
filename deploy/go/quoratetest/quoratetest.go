// Package quoratetest runs an etcd-compatible server for a test: in memory, on free ports, with time and faults under the test's control.
//
// It runs the binary that QUORATE_BIN names, or else the quorate in PATH. Every method fails the test on an error, so call them from the
// test's goroutine.
package quoratetest

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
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

// Reset empties the store, starts all members, and removes the pending faults.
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
