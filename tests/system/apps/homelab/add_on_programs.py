"""Stand-ins for the programs of MetalLB and cert-manager, which no package provides.

They run in pods with the node's Python installation, and use only the standard library.
"""

import http.server
import json
import socket
import ssl
import sys
import time
from pathlib import Path

ARP = 0x0806
CERTIFICATES = Path("/certificates")


def speaker(address):
    """Answer the ARP requests for an address that no interface has, like MetalLB's speaker."""
    wanted = socket.inet_aton(address)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ARP)) as listener:
        while True:
            frame, (interface, *_) = listener.recvfrom(128)
            if frame[20:22] == b"\0\1" and frame[38:42] == wanted:
                own = bytes.fromhex(Path(f"/sys/class/net/{interface}/address").read_text().replace(":", ""))
                reply = frame[6:12] + own + frame[12:20] + b"\0\2" + own + wanted + frame[22:32]
                listener.sendto(reply, (interface, ARP))


class ReviewHandler(http.server.BaseHTTPRequestHandler):
    """Converts objects like MetalLB, and denies objects named `refused` with what the review contained."""

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        if review["apiVersion"] == "apiextensions.k8s.io/v1beta1":
            objects = [{**tree, "apiVersion": request["desiredAPIVersion"]} for tree in request["objects"]]
            response = {"convertedObjects": objects, "result": {"status": "Success"}}
        else:
            seen = f"{request['object']['apiVersion']} from {request['userInfo']['username']}"
            response = {"allowed": request["name"] != "refused", "status": {"message": seen}}
        body = json.dumps({**review, "response": {"uid": request["uid"], **response}}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def webhook(port):
    """Serve reviews as soon as the certificate appears in a Secret that is empty at first."""
    while not (CERTIFICATES / "tls.crt").exists():
        time.sleep(0.2)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
    server = http.server.ThreadingHTTPServer(("", int(port)), ReviewHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


if __name__ == "__main__":
    {"speaker": speaker, "webhook": webhook}[sys.argv[1]](sys.argv[2])
