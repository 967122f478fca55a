// Runs franz-go's in-memory schema registry on a free loopback port, and prints its URL.
//
// Confluent's Python client exchanges Protobuf schemas as descriptors in base64, which srfake cannot
// convert. So the optional arguments are the text of one .proto file and its descriptor, and this
// program swaps the two. Everything else is srfake's.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"

	"github.com/twmb/franz-go/pkg/sr/srfake"
)

func withDescriptor(registry http.Handler, file, encoded string) http.HandlerFunc {
	text, _ := json.Marshal(file)
	descriptor, _ := json.Marshal(encoded)
	return func(response http.ResponseWriter, request *http.Request) {
		body, _ := io.ReadAll(request.Body)
		request.Body = io.NopCloser(bytes.NewReader(bytes.ReplaceAll(body, descriptor, text)))
		recorded := httptest.NewRecorder()
		registry.ServeHTTP(recorded, request)
		answer := recorded.Body.Bytes()
		if request.URL.Query().Get("format") == "serialized" {
			answer = bytes.ReplaceAll(answer, text, descriptor)
		}
		maps.Copy(response.Header(), recorded.Header())
		response.WriteHeader(recorded.Code)
		_, _ = response.Write(answer)
	}
}

func main() {
	handler := srfake.NewRegistry().Handler()
	if len(os.Args) == 3 {
		handler = withDescriptor(handler, os.Args[1], os.Args[2])
	}
	fmt.Println(httptest.NewServer(handler).URL)
	select {}
}
