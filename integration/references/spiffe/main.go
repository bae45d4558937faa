// A workload of the lab, on the unmodified go-spiffe. It finds the Workload API by SPIFFE_ENDPOINT_SOCKET.
//
//	spiffe-client serve ADDRESS ID       accepts mutual TLS and a JWT SVID from the SPIFFE ID
//	spiffe-client load ADDRESS ID        connects to that server again and again, and prints counts as lines of JSON
//	spiffe-client oidc DIRECTORY ISSUER  verifies a JWT SVID with go-oidc against the documents in the directory
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

const (
	audience = "db"
	patience = 20 * time.Second
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

type workload struct {
	client *workloadapi.Client
	x509   *workloadapi.X509Source
	jwt    *workloadapi.JWTSource
}

func (w workload) serve(address string, peer spiffeid.ID) {
	listener := must(tls.Listen("tcp", address, tlsconfig.MTLSServerConfig(w.x509, w.x509, tlsconfig.AuthorizeID(peer))))
	for {
		connection := must(listener.Accept())
		_ = connection.SetDeadline(time.Now().Add(patience))
		fmt.Fprintln(connection, w.judge(connection, peer))
		connection.Close()
	}
}

// The token must pass both the library's validation and the agent's.
func (w workload) judge(connection net.Conn, peer spiffeid.ID) error {
	line, err := bufio.NewReader(connection).ReadString('\n')
	if err != nil {
		return err
	}
	token := strings.TrimSpace(line)
	svid, err := jwtsvid.ParseAndValidate(token, w.jwt, []string{audience})
	if err != nil {
		return err
	}
	if svid.ID != peer {
		return fmt.Errorf("the token is of %s", svid.ID)
	}
	_, err = w.client.ValidateJWTSVID(ctx, token, audience)
	return err
}

type report struct {
	Connections int    `json:"connections"`
	Failures    int    `json:"failures"`
	LastFailure string `json:"lastFailure"`
	// Of the own SVIDs and the own trust domain, now.
	Chain     int    `json:"chain"`
	Algorithm string `json:"algorithm"`
	Roots     int    `json:"roots"`
	JWTKeys   int    `json:"jwtKeys"`
}

func (w workload) load(address string, peer spiffeid.ID) {
	config := tlsconfig.MTLSClientConfig(w.x509, w.x509, tlsconfig.AuthorizeID(peer))
	var seen report
	for ; ; time.Sleep(50 * time.Millisecond) {
		if err := w.connect(address, config, &seen); err == nil {
			seen.Connections++
		} else {
			seen.LastFailure = err.Error()
			// Until the first connection, the server and the routes may still be starting.
			seen.Failures += min(seen.Connections, 1)
		}
		fmt.Println(string(must(json.Marshal(seen))))
	}
}

func (w workload) connect(address string, config *tls.Config, seen *report) error {
	token, err := w.jwt.FetchJWTSVID(ctx, jwtsvid.Params{Audience: audience})
	if err != nil {
		return err
	}
	var header struct{ Alg string }
	encoded, _, _ := strings.Cut(token.Marshal(), ".")
	if err := json.Unmarshal(must(base64.RawURLEncoding.DecodeString(encoded)), &header); err != nil {
		return err
	}
	domain := token.ID.TrustDomain()
	keys, err := w.jwt.GetJWTBundleForTrustDomain(domain)
	if err != nil {
		return err
	}
	seen.Algorithm, seen.JWTKeys = header.Alg, len(keys.JWTAuthorities())
	seen.Chain = len(must(w.x509.GetX509SVID()).Certificates)
	seen.Roots = len(must(w.x509.GetX509BundleForTrustDomain(domain)).X509Authorities())

	connection, err := tls.DialWithDialer(&net.Dialer{Timeout: patience}, "tcp", address, config)
	if err != nil {
		return err
	}
	defer connection.Close()
	_ = connection.SetDeadline(time.Now().Add(patience))
	fmt.Fprintln(connection, token.Marshal())
	answer, err := bufio.NewReader(connection).ReadString('\n')
	if err == nil && answer != "<nil>\n" {
		return fmt.Errorf("the server says: %s", answer)
	}
	return err
}

// A site answers requests from a directory, without any network.
type site struct{ http.Handler }

func (s site) RoundTrip(request *http.Request) (*http.Response, error) {
	recorder := httptest.NewRecorder()
	s.ServeHTTP(recorder, request)
	return recorder.Result(), nil
}

func (w workload) oidc(directory, issuer string) {
	files := http.StripPrefix(must(url.Parse(issuer)).Path, http.FileServer(http.Dir(directory)))
	ctx := oidc.ClientContext(ctx, &http.Client{Transport: site{files}})
	verifier := must(oidc.NewProvider(ctx, issuer)).Verifier(&oidc.Config{ClientID: "cloud"})
	token := must(w.jwt.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "cloud"}))
	fmt.Println(must(verifier.Verify(ctx, token.Marshal())).Subject)
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: spiffe-client serve|load|oidc ARGUMENT ARGUMENT")
	}
	client := must(workloadapi.New(ctx))
	shared := workloadapi.WithClient(client)
	w := workload{client, must(workloadapi.NewX509Source(ctx, shared)), must(workloadapi.NewJWTSource(ctx, shared))}
	switch command, first, second := os.Args[1], os.Args[2], os.Args[3]; command {
	case "serve":
		w.serve(first, spiffeid.RequireFromString(second))
	case "load":
		w.load(first, spiffeid.RequireFromString(second))
	case "oidc":
		w.oidc(first, second)
	default:
		log.Fatalf("unknown command %s", command)
	}
}
