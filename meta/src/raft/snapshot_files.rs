//! Snapshots on disk: created as RocksDB checkpoints, sent as chunks, and rebuilt from chunks.
//!
//! A snapshot's directory is complete before a handle to it exists, and is deleted with the last handle. Sending and
//! receiving need memory for a few chunks and a memtable, regardless of the number of rows.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use rocksdb::{IngestExternalFileOptions, SstFileWriter};
use tokio::sync::mpsc;

use super::{
    database::{corrupt, io_error, state_options},
    records::{self, Applied},
    snapshot::{ChunkDecoder, ChunkEncoder, Decoded, Row},
    state_files::{APPLIED_KEY, Directories, Lock, StateDatabase, remove, row_key},
    types::SnapshotMeta,
};

/// Number of chunks buffered between the disk and the network.
pub(super) const BUFFERED_CHUNKS: usize = 4;
/// Target size of an SST file, the same as RocksDB's default.
const TABLE_FILE_BYTES: u64 = 64 << 20;

/// A handle to a snapshot. Clones share the same files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles(Arc<Files>);

#[derive(Debug)]
struct Files {
    path: PathBuf,
    /// The rows of a simulated replica, which has no files.
    memory: Option<MemoryRows>,
    applied: Applied,
    /// Whether the snapshot was built here from chunks, so that installing may move the directory instead of copying
    /// it.
    received: bool,
}

impl Drop for Files {
    fn drop(&mut self) {
        if self.memory.is_none() {
            remove(&self.path);
        }
    }
}

/// Values by table and key.
pub(super) type MemoryRows = BTreeMap<(u8, Vec<u8>), Vec<u8>>;

impl SnapshotFiles {
    pub(super) fn in_memory(applied: Applied, rows: MemoryRows) -> Self {
        Self(Arc::new(Files { path: PathBuf::new(), memory: Some(rows), applied, received: false }))
    }

    pub(super) fn decode_in_memory(chunks: &[Bytes]) -> io::Result<Self> {
        let (mut decoder, mut applied, mut memory) = (ChunkDecoder::default(), Applied::default(), MemoryRows::new());
        for chunk in chunks {
            match decoder.chunk(chunk).map_err(corrupt)? {
                Decoded::Start(position) => applied = *position,
                Decoded::Rows(rows) => {
                    memory.extend(rows.iter().map(|it| ((it.table, it.key.into()), it.value.into())))
                }
                Decoded::End => return Ok(Self::in_memory(applied, memory)),
            }
        }
        Err(corrupt("the snapshot is truncated"))
    }

    pub(super) fn memory(&self) -> Option<&MemoryRows> {
        self.0.memory.as_ref()
    }

    /// Creates a checkpoint of `state`. Blocks while the memtables are flushed.
    pub(super) fn checkpoint(directories: &Directories, state: &StateDatabase) -> io::Result<Self> {
        let path = directories.new_path("snapshots");
        state.checkpoint(&path)?;
        // More entries may have been applied since the call began, so read the position from the checkpoint itself.
        let applied = StateDatabase::open_read_only(path.clone()).and_then(|copy| copy.applied());
        match applied {
            Ok(applied) => Ok(Self(Arc::new(Files { path, memory: None, applied, received: false }))),
            Err(error) => {
                remove(&path);
                Err(error)
            }
        }
    }

    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.0.applied.last, last_membership: self.0.applied.membership.clone() }
    }

    pub(super) fn applied(&self) -> &Applied {
        &self.0.applied
    }

    /// Streams the whole snapshot in chunks. An error ends the stream.
    pub fn chunks(&self) -> mpsc::Receiver<io::Result<Bytes>> {
        self.chunks_of(|_| true)
    }

    /// Like [`Self::chunks`], but includes only the rows for which `filter` returns `true`.
    pub(crate) fn chunks_of(
        &self,
        filter: impl Fn(&Row<'_>) -> bool + Send + 'static,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        if self.memory().is_some() {
            let (sender, receiver) = mpsc::channel(tokio::sync::Semaphore::MAX_PERMITS);
            let sent = self.each_chunk(filter, |chunk| sender.try_send(Ok(chunk)).map_err(io::Error::other));
            drop(sent.map_err(|error| sender.try_send(Err(error))));
            return receiver;
        }
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
        let files = self.clone();
        tokio::task::spawn_blocking(move || {
            let sent = files.each_chunk(filter, |chunk| {
                sender.blocking_send(Ok(chunk)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
            });
            if let Err(error) = sent {
                // This fails if the error was that the receiver is gone.
                let _ = sender.blocking_send(Err(error));
            }
        });
        receiver
    }

    fn each_chunk(
        &self,
        filter: impl Fn(&Row<'_>) -> bool,
        mut send: impl FnMut(Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut encoder, first) = ChunkEncoder::new(&self.0.applied);
        send(first)?;
        let mut encode = |row: Row<'_>| {
            if !filter(&row) {
                return Ok(());
            }
            match encoder.row(row.table, row.key, row.value).map_err(corrupt)? {
                Some(chunk) => send(chunk),
                None => Ok(()),
            }
        };
        match self.memory() {
            Some(rows) => {
                rows.iter().try_for_each(|((table, key), value)| encode(Row { table: *table, key, value }))?
            }
            None => StateDatabase::open_read_only(self.0.path.clone())?.rows(0, u8::MAX, encode)?,
        }
        encoder.finish().into_iter().try_for_each(send)
    }

    /// Builds a snapshot from chunks as they arrive. Fails if the stream is truncated.
    pub(super) async fn receive(directories: Arc<Directories>, mut chunks: mpsc::Receiver<Bytes>) -> io::Result<Self> {
        let build = move || Self::build(&directories, || Ok(chunks.blocking_recv()));
        tokio::task::spawn_blocking(build).await.map_err(io::Error::other)?
    }

    fn build(directories: &Directories, next: impl FnMut() -> io::Result<Option<Bytes>>) -> io::Result<Self> {
        let path = directories.new_path("incoming");
        match build_database(&path, directories.lock(), next) {
            Ok(applied) => Ok(Self(Arc::new(Files { path, memory: None, applied, received: true }))),
            Err(error) => {
                remove(&path);
                Err(error)
            }
        }
    }

    /// Moves or copies the snapshot's database to `path`, which must not exist.
    pub(super) fn move_to(&self, directories: &Directories, path: &Path) -> io::Result<()> {
        if self.0.received {
            return fs::rename(&self.0.path, path);
        }
        // This is another store's checkpoint, possibly on another disk, so copy it as a stream of chunks.
        let (sender, receiver) = std::sync::mpsc::sync_channel(BUFFERED_CHUNKS);
        let files = self.clone();
        std::thread::scope(|scope| {
            let sending = scope.spawn(move || {
                files.each_chunk(
                    |_| true,
                    |chunk| sender.send(chunk).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe)),
                )
            });
            // The closure owns the receiver, so a failed build also stops the sender.
            let built = Self::build(directories, move || Ok(receiver.recv().ok()));
            let sent = sending.join().map_err(|_| io::Error::other("reading a snapshot panicked"))?;
            let built = built?;
            sent?;
            fs::rename(&built.0.path, path)
        })
    }
}

/// Builds a database at `path` from snapshot chunks, by writing SST files and ingesting them at the end.
pub(super) fn build_database(
    path: &Path,
    lock: Lock,
    mut next: impl FnMut() -> io::Result<Option<Bytes>>,
) -> io::Result<Applied> {
    let tables = path.join("tables");
    fs::create_dir_all(&tables)?;
    let options = state_options();
    let mut files: Vec<PathBuf> = Vec::new();
    let mut open: Option<SstFileWriter<'_>> = None;
    let (mut decoder, mut applied) = (ChunkDecoder::default(), None);
    while let Some(chunk) = next()? {
        match decoder.chunk(&chunk).map_err(corrupt)? {
            Decoded::Start(start) => applied = Some(*start),
            Decoded::Rows(rows) => {
                for Row { table, key, value } in rows {
                    let writer = match &mut open {
                        Some(writer) => writer,
                        None => {
                            files.push(tables.join(format!("{}.sst", files.len())));
                            let writer = open.insert(SstFileWriter::create(&options));
                            writer.open(&files[files.len() - 1]).map_err(io_error)?;
                            writer
                        }
                    };
                    writer.put(row_key(table, key), value).map_err(io_error)?;
                }
                if open.as_ref().is_some_and(|writer| writer.file_size() >= TABLE_FILE_BYTES)
                    && let Some(mut full) = open.take()
                {
                    full.finish().map_err(io_error)?;
                }
            }
            Decoded::End => break,
        }
    }
    if let Some(mut last) = open.take() {
        last.finish().map_err(io_error)?;
    }
    let applied = applied.filter(|_| decoder.ended()).ok_or_else(|| corrupt("the snapshot is truncated"))?;
    let state = StateDatabase::open(path.to_owned(), lock).map_err(io::Error::other)?;
    if !files.is_empty() {
        let mut ingest = IngestExternalFileOptions::default();
        ingest.set_move_files(true);
        state.database().ingest_external_file_opts(&ingest, files).map_err(io_error)?;
    }
    state.database().put(APPLIED_KEY, records::encode(APPLIED_KEY, &applied)).map_err(io_error)?;
    state.database().flush().map_err(io_error)?;
    drop(state);
    remove(&tables);
    Ok(applied)
}
