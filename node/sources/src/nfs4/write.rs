//! WRITE and COMMIT. A large write is split to the server's maximum size.
//!
//! The pieces travel together. The reported count covers only the contiguous prefix that was written. The attributes are
//! the newest in their replies, which are those after the piece that the server has written last.

use bytes::Bytes;
use forebay_proto::nfs4::{Op, StableHow, Stateid, Status, open, ops::commit::CommitArgs};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError,
    remote::{Committed, RequestContext, WccData, Written},
};
use futures_util::{FutureExt, StreamExt, stream::FuturesOrdered};

use super::{
    Nfs4Source,
    data::{OPEN_TRIES, change_in, pieces},
    engine::Request,
    errors::{Failure, source_error},
    wire::{self, take},
};
use crate::counters::Kind;

/// What one WRITE did.
#[derive(Debug)]
struct PieceWritten {
    count: u32,
    stable: bool,
    verifier: u64,
    /// The pieces had different verifiers, so no single COMMIT proves that all of them are stable.
    is_mixed: bool,
    before: Option<u64>,
    attributes: Option<FileAttributes>,
}

impl Nfs4Source {
    pub(super) async fn write_data(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Written, SourceError> {
        let max = self.engine.current().await?.write_max();
        // A request above 1 GiB results in a short write, which the trait allows.
        let count = u32::try_from(data.len()).unwrap_or(1 << 30).min(1 << 30);
        let mut writing: FuturesOrdered<_> = pieces(count, max)
            .map(|(at, size)| {
                let part = data.slice(at as usize..(at + size) as usize);
                self.write_piece(by, file, offset.saturating_add(at.into()), part, stable).map(move |it| (size, it))
            })
            .collect();
        let (mut written, mut failed, mut is_contiguous) = (None::<PieceWritten>, None, true);
        while let Some((size, piece)) = writing.next().await {
            // Pieces after a gap may be written, but are not counted.
            match piece {
                Ok(piece) if is_contiguous => {
                    is_contiguous = piece.count == size;
                    written = Some(written.map_or_else(|| copy_of(&piece), |sum| add(sum, &piece)));
                }
                Ok(_) => {}
                Err(failure) => (failed, is_contiguous) = (failed.or(Some(failure)), false),
            }
        }
        if !is_contiguous {
            // Other pieces may have been written after those whose attributes are known.
            written = written.map(|sum| PieceWritten { before: None, attributes: None, ..sum });
        }
        match (written, failed) {
            (Some(written), _) if written.is_mixed && !written.stable && !stable => {
                let rewritten = Box::pin(self.write_data(by, file, offset, data.clone(), true)).await?;
                Ok(Written { changed: WccData { before: None, ..rewritten.changed }, ..rewritten })
            }
            (Some(written), _) => self.finish_write(by, file, written).await,
            (None, failed) => Err(failed.map_or(SourceError::Errno(libc::EINVAL), SourceError::from)),
        }
    }

    async fn finish_write(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        written: PieceWritten,
    ) -> Result<Written, SourceError> {
        let PieceWritten { count, stable, verifier, before, attributes, .. } = written;
        let attributes = match attributes {
            Some(attributes) => attributes,
            None => self.attributes_by_handle(by, file).await?,
        };
        Ok(Written { count, stable, verifier, changed: WccData { before, attributes } })
    }

    /// Writes one piece, and continues after short writes until it is complete or an error occurs.
    async fn write_piece(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<PieceWritten, Failure> {
        let key = Self::key(by, file, open::ACCESS_WRITE);
        let _busy = super::opens::Busy::begin(&self.engine, *file);
        let mut stateid = self.first_stateid(&key).await?;
        let mut tries = 0;
        let mut sum: Option<PieceWritten> = None;
        loop {
            let done = sum.as_ref().map_or(0, |sum| sum.count);
            let rest = data.slice(done as usize..);
            match self.write_once(by, file, stateid, offset.saturating_add(done.into()), rest, stable).await {
                Ok(piece) => {
                    let total = sum.take().map_or_else(|| copy_of(&piece), |sum| add(sum, &piece));
                    if total.count as usize >= data.len() || piece.count == 0 {
                        return Ok(total);
                    }
                    sum = Some(total);
                }
                Err(failure) if tries < OPEN_TRIES => {
                    tries += 1;
                    match (self.recover_stateid(&key, stateid, failure).await, sum.take()) {
                        (Ok(other), before) => (stateid, sum) = (other, before),
                        (Err(_), Some(sum)) => return Ok(PieceWritten { before: None, attributes: None, ..sum }),
                        (Err(failure), None) => return Err(failure),
                    }
                }
                Err(failure) => {
                    return sum.map(|sum| PieceWritten { before: None, attributes: None, ..sum }).ok_or(failure);
                }
            }
        }
    }

    async fn write_once(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        stateid: Stateid,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<PieceWritten, Failure> {
        let length = data.len();
        let ops = vec![
            wire::putfh(&file.handle),
            wire::getattr(wire::CHANGE),
            wire::write(stateid, offset, data, stable),
            wire::getattr(wire::OBJECT),
        ];
        let request = Request { payload: length, ..Request::mutation(&self.engine, Kind::Write, by, ops, 2) };
        let mut results = self.change(request).await?;
        take!(results, PutFh)?;
        let before = change_in(&take!(results, GetAttr)?);
        let ok = take!(results, Write)?;
        if ok.count == 0 && length > 0 {
            return Err(Status::Io.into());
        }
        let count = ok.count.min(u32::try_from(length).unwrap_or(u32::MAX));
        self.engine.counters.written(count as usize);
        let attributes = match take!(results, GetAttr) {
            Ok(fattr) => self.attributes_of(&fattr).await.ok(),
            Err(_) => None,
        };
        let before = before.filter(|_| !results.resent);
        let verifier = u64::from_be_bytes(ok.verifier);
        Ok(PieceWritten {
            count,
            stable: ok.committed == StableHow::FileSync,
            verifier,
            is_mixed: false,
            before,
            attributes,
        })
    }

    pub(super) async fn commit_data(&self, by: &RequestContext, file: &ObjectId) -> Result<Committed, SourceError> {
        let commit = Op::Commit(CommitArgs { offset: 0, count: 0 });
        let ops = vec![wire::putfh(&file.handle), commit, wire::getattr(wire::OBJECT)];
        let mut results = self.change(Request::mutation(&self.engine, Kind::Commit, by, ops, 1)).await?;
        take!(results, PutFh).map_err(source_error)?;
        let verifier = u64::from_be_bytes(take!(results, Commit).map_err(source_error)?);
        let attributes = self.attributes_after(&mut results, by, file).await?;
        Ok(Committed { verifier, attributes })
    }
}

fn copy_of(piece: &PieceWritten) -> PieceWritten {
    PieceWritten { attributes: piece.attributes.clone(), ..*piece }
}

/// Combines two consecutive pieces. Other writers may have intervened, so there is no pre-operation attribute.
fn add(sum: PieceWritten, piece: &PieceWritten) -> PieceWritten {
    let newer = |(one, other)| std::cmp::max_by_key(one, other, |it: &FileAttributes| (it.size, it.changed, it.change));
    PieceWritten {
        count: sum.count + piece.count,
        stable: sum.stable && piece.stable,
        verifier: sum.verifier,
        is_mixed: sum.is_mixed || piece.is_mixed || sum.verifier != piece.verifier,
        before: None,
        attributes: sum.attributes.zip(piece.attributes.clone()).map(newer),
    }
}
