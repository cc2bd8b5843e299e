// The modules whose CRDs the tests of the Kubernetes export install. Nothing is built, so do not run `go mod tidy`.
module kubernetes-crds

go 1.27.0

require (
	github.com/servicemeshinterface/smi-sdk-go v0.5.0
	sigs.k8s.io/gateway-api v1.7.1
)
