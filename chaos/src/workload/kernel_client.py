# The workload of a Linux client: it appends to its own log under a long-held lock, and reads and verifies files of
# blocks. After each operation it prints `did KIND BEGUN SECONDS BYTES` or `failed KIND BEGUN SECONDS WHY`, and
# after EIO under a lock `revoked KIND BEGUN SECONDS LOCKED`.
import contextlib, errno, fcntl, io, os, random, struct, threading, time

import kernel_jobs

NUMBER, FIRST, END = int(os.environ["NUMBER"]), int(os.environ["FIRST"]), int(os.environ["END"])
BLOCK, MASK, MAGIC = 4096, (1 << 64) - 1, 0x464F524542415921
random.seed(int(os.environ["SEED"]))


def timed(kind, size, work, locked=None):
    begun, clock = time.time(), time.monotonic()
    try:
        result = work()
    except OSError as error:
        word, detail = ("revoked", locked) if locked and error.errno == errno.EIO else ("failed", errno.errorcode[error.errno])
        print(f"{word} {kind} {begun:.6f} {time.monotonic() - clock:.6f} {detail}", flush=True)
        return None
    print(f"did {kind} {begun:.6f} {time.monotonic() - clock:.6f} {size}", flush=True)
    return result


def block(file, offset):
    """The first version of a block, as block.rs makes it."""
    turned = ((offset << 20) | (offset >> 44)) & MASK
    rest = [((turned ^ file) + place) * 0xBF58476D1CE4E5B9 & MASK for place in range(4, BLOCK // 8)]
    return struct.pack("<512Q", MAGIC, file, 0, offset, *rest)


def read(file, places=4):
    """Reads and verifies eight blocks at one of the given number of positions."""
    path = f"/mnt/data/blocks/file-{file}"
    fd = timed("open", 0, lambda: os.open(path, os.O_RDONLY))
    if fd is None:
        return
    # Reads from this kernel's page cache would not test the cluster.
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    offset = random.randrange(places) * 8 * BLOCK
    data = timed("read", 8 * BLOCK, lambda: os.pread(fd, 8 * BLOCK, offset))
    for place in range(0, len(data or b""), BLOCK):
        if data[place : place + BLOCK] != block(file, offset + place):
            print(f"wrong {file} {offset + place}", flush=True)
    os.close(fd)


def line_of(number: int) -> bytes:
    return f"line {number} of kernel {NUMBER}\n".encode()


def lock_log(acked: int) -> tuple[io.FileIO, float]:
    """Returns the log, and when it was locked. A failed line may have been written, and is dropped."""
    log = io.FileIO(f"/mnt/data/logs/kernel-{NUMBER}", "a+")
    fcntl.lockf(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
    locked = time.time()
    log.truncate(min(os.fstat(log.fileno()).st_size, sum(len(line_of(number)) for number in range(acked))))
    return log, locked


def append(log, locked, acked):
    line = line_of(acked)

    def durably():
        log.write(line)
        os.fsync(log)
        return True

    return timed("write", len(line), durably, locked)


acked = 0
held = lock_log(acked)
print("MARK works", flush=True)
told_to_stop = lambda: os.path.exists("/run/lab/stop")
jobs = threading.Thread(target=kernel_jobs.work, args=(told_to_stop,))
jobs.start()
while not told_to_stop():
    if not held:
        held = timed("open", 0, lambda: lock_log(acked))
    elif append(*held, acked):
        acked += 1
    else:
        with contextlib.suppress(OSError):
            held[0].close()
        held = None
    read(random.randrange(FIRST, END))
    # Large files are read directly from their stripe owners.
    read(random.randrange(1_000_000, 1_000_003), 256)
    time.sleep(0.1)
jobs.join()
print(f"acked {acked}", flush=True)
if held:
    held[0].close()
