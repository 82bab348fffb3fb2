//! Marks new objects, so that a retransmitted creation can recognise its own result.

use std::time::SystemTime;

use forebay_vfs::{SetAttributes, SetTime, Time, mutation::creation_mark};

/// The attributes to create an object with, and the atime that identifies it. An atime that the caller sets is used as
/// it is; `None` if the caller asks for the server's time.
pub(crate) fn marked(set: &SetAttributes) -> (SetAttributes, Option<Time>) {
    let random = || uuid::Uuid::new_v4().as_u64_pair().1;
    match set.accessed.unwrap_or_else(|| SetTime::To(creation_mark(SystemTime::now(), random()))) {
        SetTime::To(mark) => (SetAttributes { accessed: Some(SetTime::To(mark)), ..set.clone() }, Some(mark)),
        _ => (set.clone(), None),
    }
}
