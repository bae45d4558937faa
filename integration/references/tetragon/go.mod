module clustermesh.io/integration/references/tetragon

go 1.26.0

require (
	github.com/cilium/tetragon/api v1.7.0
	google.golang.org/grpc v1.80.0
	google.golang.org/protobuf v1.36.12-0.20260120151049-f2248ac996af
)

require (
	golang.org/x/net v0.52.0 // indirect
	golang.org/x/sys v0.43.0 // indirect
	golang.org/x/text v0.35.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260209200024-4cfbd4190f57 // indirect
)

// The API's module names its parent by a placeholder version. The package used here does not import it.
exclude github.com/cilium/tetragon v0.0.0-00010101000000-000000000000
