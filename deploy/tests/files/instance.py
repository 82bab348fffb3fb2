"""The parts of EC2's metadata service (IMDSv2) that a booting node uses. Usage: instance.py ADDRESS PORT"""

import http.server
import secrets
import sys

TOKENS = set()
DATA = {
    "instance-id": "i-0123456789abcdef0",
    "instance-life-cycle": "on-demand",
    "local-ipv4": "10.79.0.2",
    "placement/availability-zone": "eu-west-1b",
    "placement/region": "eu-west-1",
    "iam/security-credentials/": "node",
    "iam/security-credentials/node": '{"Code": "Success", "Type": "AWS-HMAC", "AccessKeyId": "ASIAEXAMPLE", "SecretAccessKey": "example",'
    ' "Token": "example", "LastUpdated": "2026-01-01T00:00:00Z", "Expiration": "2099-01-01T00:00:00Z"}',
}


class Service(http.server.BaseHTTPRequestHandler):
    def answer(self, status: int, text: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        # The SDK requires this header.
        self.send_header("X-aws-ec2-metadata-token-ttl-seconds", "60")
        self.end_headers()
        self.wfile.write(text.encode())

    def do_PUT(self) -> None:
        seconds = self.headers.get("X-aws-ec2-metadata-token-ttl-seconds", "")
        if self.path != "/latest/api/token" or not seconds.isdigit() or not 1 <= int(seconds) <= 21600:
            return self.answer(400)
        token = secrets.token_hex(16)
        TOKENS.add(token)
        self.answer(200, token)

    def do_GET(self) -> None:
        if self.headers.get("X-aws-ec2-metadata-token") not in TOKENS:
            return self.answer(401)
        value = DATA.get(self.path.removeprefix("/latest/meta-data/"))
        self.answer(404) if value is None else self.answer(200, value)

    def log_message(self, *arguments) -> None:
        pass


if __name__ == "__main__":
    http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Service).serve_forever()
