module clustermesh.io/integration/references/tetragon

go 1.27.0

require (
	// The tests show that a client of this release of the API works with ours.
	github.com/cilium/tetragon/api v1.7.0
	google.golang.org/grpc v1.86.0
	google.golang.org/protobuf v1.36.12
)

require (
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
	golang.org/x/text v0.45.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20261221170044-6871568f69e5 // indirect
)

// The API's module names its parent by a placeholder version. The package used here does not import it.
exclude github.com/cilium/tetragon v0.0.0-00010101000000-000000000000
