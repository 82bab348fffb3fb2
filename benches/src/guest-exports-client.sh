# A Linux client that finds a file in each export of guest-exports.sh, without a cache in between.
# It calls mount(2) itself, because starting mount.nfs for each export would take longer than the server does.
/usr/bin/python3 - "$SERVER" "$SCHEME" <<'PYTHON'
import concurrent.futures, ctypes, os, sys, time
server, scheme = sys.argv[1:]
libc = ctypes.CDLL(None, use_errno=True)

def mount(export: str, at: str, options: str) -> None:
    os.makedirs(at)
    if libc.mount(f"{server}:{export}".encode(), at.encode(), b"nfs", 0, f"addr={server},{options}".encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount {export}")

def find(path: str) -> None:
    directory, name = os.path.split(path)
    if scheme == "nfs3":
        at = "/mnt/" + directory.replace("/", "-")
        mount("/mnt/filer" + directory, at, "vers=3,nolock,port=2049,mountport=20048,mountproto=udp")
        os.stat(f"{at}/{name}")
    else:
        os.stat("/mnt/all" + path)

started = time.monotonic()
if scheme == "nfs":
    mount("/", "/mnt/all", "vers=4.2")
with concurrent.futures.ThreadPoolExecutor(4) as pool:
    list(pool.map(find, open("/run/lab/paths").read().split()))
print(f"MARK found {time.monotonic() - started}")
PYTHON
