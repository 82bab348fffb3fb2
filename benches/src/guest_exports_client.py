"""A Linux client that finds a file in each export of guest-exports.sh, without a cache in between.

It calls mount(2) itself, so that the time to start mount.nfs for each export is not measured.
"""

import concurrent.futures
import ctypes
import os
import pathlib
import time

SERVER, SCHEME = os.environ["SERVER"], os.environ["SCHEME"]
LIBC = ctypes.CDLL(None, use_errno=True)


def mount(export: str, at: str, options: str) -> None:
    os.makedirs(at)
    if LIBC.mount(f"{SERVER}:{export}".encode(), at.encode(), b"nfs", 0, f"addr={SERVER},{options}".encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount {export}")


def find(path: str) -> None:
    directory, name = os.path.split(path)
    if SCHEME == "nfs3":
        at = "/mnt/" + directory.replace("/", "-")
        mount("/mnt/filer" + directory, at, "vers=3,nolock,port=2049,mountport=20048,mountproto=udp")
        os.stat(f"{at}/{name}")
    else:
        os.stat("/mnt/all" + path)


started = time.monotonic()
if SCHEME == "nfs":
    mount("/", "/mnt/all", "vers=4.2")
with concurrent.futures.ThreadPoolExecutor(4) as pool:
    list(pool.map(find, pathlib.Path("/run/lab/paths").read_text().split()))
print(f"MARK found {time.monotonic() - started}")
