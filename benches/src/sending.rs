//! Compares ways to send bytes to a socket from memory and from the page cache, without any protocol. This gives a
//! lower bound for the cost of READ data.
//!
//! Over loopback, the receiver copies from the pages it is given, and the kernel copies data sent with `MSG_ZEROCOPY`.
//! A network card does neither, so the CPU time of both ends is reported.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::FileExt,
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::pipe::{IoSliceRaw, SpliceFlags, fcntl_setpipe_size, pipe, splice, vmsplice};
use socket2::SockRef;

use crate::{
    compare::GIB,
    process::thread_cpu,
    report::{Table, amount, bytes, progress, rate, ratio},
    summary::median,
    tree::{self, write_file},
};

/// Size of the test data, which exceeds the CPU caches.
const BYTES: usize = 256 << 20;
const SIZES: [usize; 3] = [64 << 10, 1 << 20, 4 << 20];
/// The largest pipe size that an unprivileged process may request.
const PIPE_BYTES: usize = 1 << 20;
const RECEIVE_BYTES: usize = 256 << 10;
/// `asm-generic/socket.h`.
const SO_ZEROCOPY: libc::c_int = 60;

/// A send method. Its arguments after the sender are an offset and a length.
type SendMethod = fn(&mut Sender<'_>, usize, usize) -> io::Result<()>;

/// The methods, of which the first is the baseline.
const METHODS: [(&str, SendMethod); 5] = [
    ("memory, write", write),
    ("memory, MSG_ZEROCOPY", zero_copy),
    ("memory, vmsplice and splice", memory_by_pipe),
    ("file, pread and write", read_and_write),
    ("file, splice", file_by_pipe),
];

struct Sender<'a> {
    socket: TcpStream,
    memory: &'a [u8],
    file: &'a File,
    buffer: Vec<u8>,
    pipe_out: OwnedFd,
    pipe_in: OwnedFd,
}

struct Sample {
    bytes_per_s: f64,
    /// CPU seconds per GiB.
    sender: f64,
    receiver: f64,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the kernel does not support a method.
pub fn run(time: Duration, rounds: usize) -> Result<()> {
    let tree = tree::small()?;
    let path = tree.path().join("file");
    write_file(&path, BYTES as u64)?;
    let (file, memory) = (File::open(&path)?, std::fs::read(&path)?);
    let columns = ["way", "at once", "rate", "of write", "sender s/GiB", "receiver s/GiB"];
    let mut table = Table::new("Socket send methods, over loopback", &columns);
    for size in SIZES {
        progress(&format!("sending: {} at once", bytes(size as f64)));
        let each =
            |(name, method): &(&'static str, SendMethod)| measure(*method, &memory, &file, size, time).context(*name);
        let all = (0..rounds).map(|_| METHODS.iter().map(each).collect()).collect::<Result<Vec<Vec<_>>>>()?;
        for (method, (name, _)) in METHODS.iter().enumerate() {
            let median_of = |metric: &dyn Fn(&Vec<Sample>) -> f64| median(all.iter().map(metric)).unwrap_or(f64::NAN);
            table.row([
                (*name).to_owned(),
                bytes(size as f64),
                rate(median_of(&|round| round[method].bytes_per_s)),
                ratio(median_of(&|round| round[method].bytes_per_s / round[0].bytes_per_s)),
                amount(median_of(&|round| round[method].sender)),
                amount(median_of(&|round| round[method].receiver)),
            ]);
        }
    }
    println!("{}", table.text());
    Ok(())
}

fn measure(method: SendMethod, memory: &[u8], file: &File, size: usize, time: Duration) -> Result<Sample> {
    let (mut sender, mut other) = Sender::connect(memory, file)?;
    let receiver = std::thread::spawn(move || {
        let (mut buffer, mut received) = (vec![0; RECEIVE_BYTES], 0);
        while let Ok(count @ 1..) = other.read(&mut buffer) {
            received += count;
        }
        (received, thread_cpu())
    });
    let (started, before, mut sent) = (Instant::now(), thread_cpu(), 0);
    while started.elapsed() < time {
        method(&mut sender, sent % memory.len(), size)?;
        sent += size;
    }
    let sending = thread_cpu() - before;
    drop(sender);
    let (received, receiving) = receiver.join().map_err(|_| anyhow!("the receiving thread panicked"))?;
    ensure!(received == sent, "received {received} of {sent} bytes");
    let per_gib = |cpu: Duration| cpu.as_secs_f64() * GIB / sent as f64;
    let bytes_per_s = sent as f64 / started.elapsed().as_secs_f64();
    Ok(Sample { bytes_per_s, sender: per_gib(sending), receiver: per_gib(receiving) })
}

impl<'a> Sender<'a> {
    /// Returns a sender and the receiving end of its connection.
    fn connect(memory: &'a [u8], file: &'a File) -> Result<(Self, TcpStream)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let socket = TcpStream::connect(listener.local_addr()?)?;
        socket.set_nodelay(true)?;
        let on: libc::c_int = 1;
        // SAFETY: the option is an int, which outlives the call.
        let set =
            unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_ZEROCOPY, (&raw const on).cast(), 4) };
        ensure!(set == 0, "SO_ZEROCOPY: {}", io::Error::last_os_error());
        let (pipe_out, pipe_in) = pipe()?;
        fcntl_setpipe_size(&pipe_in, PIPE_BYTES)?;
        Ok((Self { socket, memory, file, buffer: Vec::new(), pipe_out, pipe_in }, listener.accept()?.0))
    }

    /// Splices `size` bytes through the pipe. `fill` receives the bytes sent so far and returns how many it added.
    fn by_pipe(&self, size: usize, fill: impl Fn(usize) -> rustix::io::Result<usize>) -> io::Result<()> {
        let mut sent = 0;
        while sent < size {
            let end = sent + fill(sent)?;
            while sent < end {
                sent += splice(&self.pipe_out, None, &self.socket, None, end - sent, SpliceFlags::empty())?;
            }
        }
        Ok(())
    }
}

fn write(sender: &mut Sender<'_>, at: usize, size: usize) -> io::Result<()> {
    sender.socket.write_all(&sender.memory[at..at + size])
}

fn zero_copy(sender: &mut Sender<'_>, at: usize, size: usize) -> io::Result<()> {
    let (socket, mut remaining) = (SockRef::from(&sender.socket), &sender.memory[at..at + size]);
    while !remaining.is_empty() {
        remaining = &remaining[socket.send_with_flags(remaining, libc::MSG_ZEROCOPY)?..];
        // Drain the zero-copy completion notifications.
        while socket.recv_with_flags(&mut [], libc::MSG_ERRQUEUE).is_ok() {}
    }
    Ok(())
}

fn memory_by_pipe(sender: &mut Sender<'_>, at: usize, size: usize) -> io::Result<()> {
    sender.by_pipe(size, |sent| {
        let remaining = IoSliceRaw::from_slice(&sender.memory[at + sent..at + size]);
        // SAFETY: on a pipe's write end, the kernel only reads the memory, which is never modified.
        unsafe { vmsplice(&sender.pipe_in, &[remaining], SpliceFlags::empty()) }
    })
}

fn read_and_write(sender: &mut Sender<'_>, at: usize, size: usize) -> io::Result<()> {
    sender.buffer.resize(size, 0);
    sender.file.read_exact_at(&mut sender.buffer, at as u64)?;
    sender.socket.write_all(&sender.buffer)
}

fn file_by_pipe(sender: &mut Sender<'_>, at: usize, size: usize) -> io::Result<()> {
    sender.by_pipe(size, |sent| {
        let mut offset = (at + sent) as u64;
        splice(sender.file, Some(&mut offset), &sender.pipe_in, None, size - sent, SpliceFlags::empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_send_methods_send_the_same_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        write_file(file.path(), 3 << 20).unwrap();
        let memory = std::fs::read(file.path()).unwrap();
        for (name, method) in METHODS {
            let (mut sender, other) = Sender::connect(&memory, file.as_file()).unwrap();
            let receiver = std::thread::spawn(move || io::BufReader::new(other).bytes().flatten().collect::<Vec<_>>());
            method(&mut sender, 1 << 20, 2 << 20).unwrap();
            drop(sender);
            assert!(receiver.join().unwrap() == memory[1 << 20..], "{name}");
        }
    }
}
