"""The example's origin: a slow web service that has a value for every key. Usage: origin.py HOST PORT"""

import random
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

THUMBNAIL = bytes(20_000)
written = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        default = THUMBNAIL if self.path.startswith("/thumbnails/") else self.path.encode()
        value = written.get(self.path, default)
        if value is None:
            self.respond(404)
        else:
            self.respond(200, value)

    def do_PUT(self):
        value = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        # A way to see a dead letter.
        if value == b"invalid":
            self.respond(422)
        else:
            written[self.path] = value
            self.respond(200)

    def do_DELETE(self):
        written[self.path] = None
        self.respond(200)

    def respond(self, status, body=b""):
        # About 20 ms, with a long tail.
        time.sleep(random.lognormvariate(-4, 0.6))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        pass


class Server(ThreadingHTTPServer):
    # The default of 5 would drop connections when the nodes start cold.
    request_queue_size = 256


Server((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
