# The workload of a Linux client: it appends to its own log under a long-held lock, and reads and verifies files of
# blocks. After each operation it prints `did KIND BEGUN SECONDS BYTES` or `failed KIND BEGUN SECONDS WHY`.
import errno, fcntl, os, random, struct, threading, time

import kernel_jobs

NUMBER, FIRST, END = int(os.environ["NUMBER"]), int(os.environ["FIRST"]), int(os.environ["END"])
BLOCK, MASK, MAGIC = 4096, (1 << 64) - 1, 0x464F524542415921
random.seed(int(os.environ["SEED"]))


def timed(kind, size, work):
    begun, clock = time.time(), time.monotonic()
    try:
        result = work()
    except OSError as error:
        print(f"failed {kind} {begun:.6f} {time.monotonic() - clock:.6f} {errno.errorcode[error.errno]}", flush=True)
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


def append(log, acked):
    line = f"line {acked} of kernel {NUMBER}\n".encode()

    def durably():
        os.write(log, line)
        os.fsync(log)
        return True

    return acked + 1 if timed("write", len(line), durably) else acked


log = os.open(f"/mnt/data/logs/kernel-{NUMBER}", os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
fcntl.lockf(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
acked = 0
print("MARK works", flush=True)
told_to_stop = lambda: os.path.exists("/run/lab/stop")
jobs = threading.Thread(target=kernel_jobs.work, args=(told_to_stop,))
jobs.start()
while not told_to_stop():
    acked = append(log, acked)
    read(random.randrange(FIRST, END))
    # Large files are read directly from their stripe owners.
    read(random.randrange(1_000_000, 1_000_003), 256)
    time.sleep(0.1)
jobs.join()
print(f"acked {acked}", flush=True)
os.close(log)
