//! What the claims that earlier releases have prepared lack.

use super::{data_dir::Grounds, generations::Basis};

impl Grounds {
    pub(crate) fn unknown() -> Self {
        let (facts, options, names_place, refused_by) = Default::default();
        Self { basis: Basis::Operator, facts, options, names_place, refused_by }
    }
}
