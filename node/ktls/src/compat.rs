//! The names of earlier releases. Each module is re-exported where its items were.

use std::io;

use rustls::ExtractedSecrets;
use tokio::net::TcpStream;

use crate::{Kernel, Stream};

impl Kernel {
    #[doc(hidden)]
    #[deprecated(note = "use `install`")]
    pub fn begin(tcp: &TcpStream, secrets: &ExtractedSecrets) -> io::Result<Self> {
        Self::install(tcp, secrets)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `record_transfer`")]
    pub fn moved(&mut self, tcp: &TcpStream, count: usize) -> io::Result<usize> {
        self.record_transfer(tcp, count)
    }
}

impl Stream {
    #[doc(hidden)]
    #[deprecated(note = "use `start`")]
    pub fn begin(tcp: TcpStream, secrets: &ExtractedSecrets) -> io::Result<Self> {
        Self::start(tcp, secrets)
    }
}

pub mod root {
    pub use crate::{is_available as is_there, supports as takes};
}
