//! The `quota_avail_hard` attribute (RFC 8881 §5.8.2.28).

use forebay_proto::{
    nfs4::{Attr, Bitmap, Fattr},
    xdr::{Reader, Xdr},
};
use forebay_vfs::{ObjectId, SourceError, remote::RequestContext};

use super::{
    Nfs4Source, Optional,
    engine::Request,
    errors::source_error,
    wire::{self, take},
};
use crate::counters::Kind;

const QUOTA_AVAIL_HARD: u32 = 38;

impl Nfs4Source {
    pub(super) async fn quota_of(&self, by: &RequestContext, file: &ObjectId) -> Result<Option<u64>, SourceError> {
        if self.unsupported.has(file.fsid, Optional::Quota) {
            return Ok(None);
        }
        let ops = vec![wire::putfh(&file.handle), wire::getattr(mask())];
        let mut results = self.engine.call(Request::read_only(&self.engine, Kind::Space, by, ops)).await?;
        take!(results, PutFh).map_err(source_error)?;
        let available = decode(&take!(results, GetAttr).map_err(source_error)?);
        if available.is_none() {
            self.unsupported.insert(file.fsid, Optional::Quota);
        }
        Ok(available)
    }
}

fn mask() -> Bitmap {
    let mut mask = Bitmap::of(&[Attr::SupportedAttrs]);
    mask.insert_number(QUOTA_AVAIL_HARD);
    mask
}

/// A value counts only if the server also lists the attribute as supported.
fn decode(reply: &Fattr) -> Option<u64> {
    let mut values = Reader::new(reply.values.as_bytes().clone());
    let is_supported = reply.mask == mask() && Bitmap::decode(&mut values).ok()?.has_number(QUOTA_AVAIL_HARD);
    u64::decode(&mut values).ok().filter(|_| is_supported)
}

#[cfg(test)]
mod tests {
    use forebay_proto::xdr::Opaque;

    use super::*;

    #[test]
    fn quota_counts_only_if_it_is_supported_and_returned() {
        let reply = |mask, words: &[u32]| {
            let values: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
            decode(&Fattr { mask, values: Opaque::new(values).unwrap() })
        };
        assert_eq!(reply(mask(), &[2, 1, 1 << 6, 1, 7]), Some((1 << 32) + 7));
        assert_eq!(reply(mask(), &[2, 1, 0, 1, 7]), None);
        assert_eq!(reply(Bitmap::of(&[Attr::SupportedAttrs]), &[2, 1, 1 << 6]), None);
        assert_eq!(reply(mask(), &[2, 1, 1 << 6, 1]), None);
    }
}
