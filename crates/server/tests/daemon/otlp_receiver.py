"""An OTLP/HTTP receiver built on OpenTelemetry's own message definitions, which also plays the origin.

It prints its port, and then each span as a line of JSON. As the origin, it answers with the request's trace headers.
The arguments are the statuses of the first exports, to imitate a receiver in trouble.
"""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

statuses = [int(status) for status in sys.argv[1:]]
output = threading.Lock()


def attributes(pairs):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in pairs}


def describe(resource, span):
    return {
        "resource": attributes(resource.attributes),
        "trace": span.trace_id.hex(),
        "id": span.span_id.hex(),
        "state": span.trace_state,
        "parent": span.parent_span_id.hex(),
        "name": span.name,
        "kind": Span.SpanKind.Name(span.kind),
        "start": span.start_time_unix_nano,
        "end": span.end_time_unix_nano,
        "attributes": attributes(span.attributes),
        "links": [link.trace_id.hex() + "-" + link.span_id.hex() for link in span.links],
        "error": span.status.message if span.status.code == Status.STATUS_CODE_ERROR else None,
    }


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def body(self):
        return self.rfile.read(int(self.headers["Content-Length"]))

    def do_GET(self):
        trace = " ".join(self.headers[name] for name in ("traceparent", "tracestate") if name in self.headers)
        self.respond(500 if "broken" in self.path else 200, trace.encode())

    def do_PUT(self):
        self.body()
        self.respond(200 if "traceparent" in self.headers and "tracestate" in self.headers else 400)

    def do_POST(self):
        request = ExportTraceServiceRequest.FromString(self.body())
        expected = ("/v1/traces", "application/x-protobuf", "Bearer of-spans")
        if (self.path, self.headers["Content-Type"], self.headers["Authorization"]) != expected:
            return self.respond(400)
        with output:
            if statuses:
                return self.respond(statuses.pop(0))
            for group in request.resource_spans:
                for span in (span for scope in group.scope_spans for span in scope.spans):
                    print(json.dumps(describe(group.resource, span)), flush=True)
        self.respond(200)

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
