//! The names of earlier releases. Each module is re-exported where its items were.

pub mod root {
    #[deprecated(note = "use `ZERO_COPY_MIN`")]
    pub const WORTH: usize = crate::ZERO_COPY_MIN;
}
