// Runs franz-go's in-memory schema registry on a free loopback port, and prints its URL.
//
// The registry stores each text as it is. So a .proto file and its descriptor, which Confluent's
// Python serializer registers, get different ids, as they can in a real registry.
package main

import (
	"fmt"
	"net/http/httptest"

	"github.com/twmb/franz-go/pkg/sr/srfake"
)

func main() {
	fmt.Println(httptest.NewServer(srfake.NewRegistry().Handler()).URL)
	select {}
}
