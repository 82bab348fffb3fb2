"""A load balancer for one mount, which loses the reply to the first call that changes a name.

It keeps its source port when it reconnects, as Linux does, because a reply cache of NFSv3 knows a client by that port.
"""

import itertools
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

from settings import NFS_PORT

_NFS_PROGRAM = 100003
# MKDIR, SYMLINK, REMOVE, RMDIR, RENAME and LINK in RFC 1813.
_NFS3_CHANGES = (9, 10, 12, 13, 14, 15)
# CREATE, LINK, REMOVE and RENAME in RFC 8881, and the operations that precede them.
_NFS4_CHANGES = (6, 11, 28, 29)
_PUTFH, _SAVEFH, _SEQUENCE = 22, 32, 53
_SEQUENCE_BYTES = 32
_CALL = 0
# Reserved ports below those that Linux's client takes.
_ports = itertools.cycle(range(200, 665))


class Relay:
    """Listens at `port` of the loopback address. `on_loss` is called when the reply has been lost."""

    def __init__(self, server: str, on_loss: Callable[[], None]) -> None:
        self._server, self._on_loss = server, on_loss
        self._source_port = next(_ports)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._is_losing = True
        self._lost_xid = b""
        self._client: socket.socket | None = None
        threading.Thread(target=self._serve, daemon=True).start()

    def fail_over(self, server: str) -> None:
        """Ends the connection. The next one leads to `server`, and loses nothing."""
        self._server, self._is_losing = server, False
        if self._client:
            with suppress(OSError):
                self._client.shutdown(socket.SHUT_RDWR)

    def _serve(self) -> None:
        while True:
            with self._listener.accept()[0] as client, socket.socket() as server, suppress(OSError):
                self._client = client
                if not self._is_losing:
                    self._lost_xid = b""
                server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                # A reset leaves no TIME_WAIT, which would keep the port.
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                server.bind(("", self._source_port))
                server.connect((self._server, NFS_PORT))
                replies = threading.Thread(target=self._pass_replies, args=(server, client), daemon=True)
                replies.start()
                self._pass_calls(client, server)
                server.shutdown(socket.SHUT_RD)
                replies.join()

    def _pass_calls(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError):
            for record in _records(client):
                if self._is_losing and not self._lost_xid and is_change(record):
                    self._lost_xid = record[:4]
                _send(server, record)

    def _pass_replies(self, server: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            for record in _records(server):
                if record[:4] == self._lost_xid:
                    self._on_loss()
                else:
                    _send(client, record)


def is_change(record: bytes) -> bool:
    """Whether an RPC message is an NFS call that changes a name."""

    def word(offset: int) -> int:
        return int.from_bytes(record[offset : offset + 4])

    def after_opaque(offset: int) -> int:
        return offset + 4 + (word(offset) + 3) // 4 * 4

    direction, program, version, procedure = word(4), word(12), word(16), word(20)
    if (direction, program) != (_CALL, _NFS_PROGRAM):
        return False
    if version == 3:
        return procedure in _NFS3_CHANGES
    # The credential and the verifier each have a flavor. The COMPOUND's tag precedes its minor version and length.
    offset = after_opaque(after_opaque(after_opaque(28) + 4)) + 8
    while (operation := word(offset)) in (_SEQUENCE, _PUTFH, _SAVEFH):
        ends = {_SEQUENCE: offset + 4 + _SEQUENCE_BYTES, _PUTFH: after_opaque(offset + 4), _SAVEFH: offset + 4}
        offset = ends[operation]
    return operation in _NFS4_CHANGES


def _records(connection: socket.socket) -> Iterator[bytes]:
    """Yields the messages of a stream with record marking (RFC 5531, section 11)."""
    record = b""
    with connection.makefile("rb") as stream:
        while len(mark := stream.read(4)) == 4:
            is_last, length = divmod(int.from_bytes(mark), 1 << 31)
            record += stream.read(length)
            if is_last:
                yield record
                record = b""


def _send(connection: socket.socket, record: bytes) -> None:
    connection.sendall((1 << 31 | len(record)).to_bytes(4) + record)
