//! Tests with real sockets and files.

use std::{
    io::{ErrorKind, IoSlice, Read, Write},
    net::{TcpListener, TcpStream},
    os::fd::AsFd,
};

use parking_lot::Mutex;

use crate::{Piped, ZERO_COPY_MIN, freeze, is_frozen, send};

const MIB: usize = 1 << 20;
/// Serializes the tests, because pipes and slots are process-wide.
static SERIAL: Mutex<()> = Mutex::new(());

/// A connected socket pair. The first socket is non-blocking and has a small send buffer.
fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    socket.set_nonblocking(true).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, 100_000).unwrap();
    (socket, listener.accept().unwrap().0)
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

fn read_all(mut socket: TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    socket.read_to_end(&mut all).unwrap();
    all
}

fn send_all(parts: &[&[u8]]) -> Vec<u8> {
    let (socket, other) = connection();
    let reader = std::thread::spawn(move || read_all(other));
    let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut left = &mut slices[..];
    while !left.is_empty() {
        match send(socket.as_fd(), left, false) {
            Ok(count) => IoSlice::advance_slices(&mut left, count),
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
    drop(socket);
    reader.join().unwrap()
}

#[test]
fn queued_socket_data_is_unaffected_by_buffer_reuse() {
    let _serial = SERIAL.lock();
    let (socket, other) = connection();
    let first = freeze(&pattern(MIB)).unwrap();
    let sent = Piped::of_frozen(&first).unwrap().send(socket.as_fd()).unwrap();
    let address = first.as_ptr();
    drop(first);
    let second = freeze(&vec![255; MIB]).unwrap();
    assert_eq!(second.as_ptr(), address);
    drop(socket);
    assert!(sent > 0 && read_all(other) == pattern(sent));
}

#[test]
fn only_frozen_memory_is_spliced() {
    let _serial = SERIAL.lock();
    let (plain, frozen) = (pattern(MIB), freeze(&pattern(MIB)).unwrap());
    assert!(is_frozen(&frozen[7..]) && !is_frozen(&plain) && Piped::of_frozen(&plain).is_none());
    assert!(freeze(&pattern(MIB + 1)).is_none());
}

#[test]
fn spliced_and_copied_bytes_stay_in_order_even_without_a_free_pipe() {
    let _serial = SERIAL.lock();
    let (plain, frozen) = (pattern(3 * ZERO_COPY_MIN), freeze(&pattern(MIB)).unwrap());
    let parts = [b"head", &frozen[..], &frozen[5..ZERO_COPY_MIN + 6], &plain, &frozen[..9], &frozen[1..], b"tail"];
    assert!(send_all(&parts) == parts.concat());
    let pipes: Vec<_> = (0..100).map_while(|_| Piped::of_frozen(&frozen[3..])).collect();
    assert!((1..=48).contains(&pipes.len()), "{} pipes", pipes.len());
    assert!(send_all(&parts) == parts.concat());
    drop(pipes);
    assert!(send_all(&parts) == parts.concat(), "what was left in a pipe went to another socket");
}

#[test]
fn spliced_file_pages_are_sent_after_truncation() {
    let _serial = SERIAL.lock();
    let (mut file, (socket, other)) = (tempfile::tempfile().unwrap(), connection());
    file.write_all(&pattern(2 * MIB)).unwrap();
    assert!(Piped::of_file(file.as_fd(), 2 * MIB as u64, 10).unwrap().is_empty());
    assert!(Piped::of_file(file.as_fd(), 1, MIB).is_none(), "a page more than fits");
    let mut piped = Piped::of_file(file.as_fd(), 2 * MIB as u64 - 5000, ZERO_COPY_MIN).unwrap();
    file.set_len(0).unwrap();
    assert_eq!(piped.send(socket.as_fd()).unwrap(), 5000);
    drop(socket);
    assert!(read_all(other) == pattern(2 * MIB)[2 * MIB - 5000..]);
}
