"""The server on each host.  For each connection, a new process runs one function of `jobs`.

It listens only in the private network of the testbed.  Request and reply are a line of JSON each.
"""

import json
import os
import socketserver
import traceback

from comparison import StaleRead, acting_as

from testbed import jobs

PORT = 26000


class Call(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        uid, directory, job, arguments = json.loads(self.rfile.readline())
        try:
            with acting_as(uid):
                os.chdir(directory)
                reply = {"result": getattr(jobs, job)(*arguments)}
        except Exception as error:  # noqa: BLE001 - the caller raises it
            reply = {"error": traceback.format_exc(limit=-1), "is_stale": isinstance(error, StaleRead)}
        self.wfile.write(json.dumps(reply).encode() + b"\n")


if __name__ == "__main__":
    socketserver.ForkingTCPServer((f"10.0.0.{os.environ['NR']}", PORT), Call).serve_forever()
