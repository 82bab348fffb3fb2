//! Kerberos security contexts for acceptors and initiators, using MIT's GSS-API library.
//!
//! The library is loaded on first use, so the program also runs where it is not installed. All unsafe code is in
//! [`library`], whose types free the library's objects on drop.

mod library;

use std::{ffi::CString, os::unix::ffi::OsStrExt as _, path::Path, time::Duration};

use bytes::Bytes;
use library::{Credentials, Established, Handle, Name, Usage};
use parking_lot::Mutex;

/// Why a context cannot be established, or a message cannot be protected or verified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GssError {
    /// The library is not installed.
    #[error(
        "Kerberos needs MIT's GSS library, {file} (Debian: libgssapi-krb5-2, Red Hat: krb5-libs): {0}",
        file = library::FILE
    )]
    Missing(String),
    /// The library returned an error status.
    #[error("{text}")]
    Refused { major: u32, minor: u32, text: String },
}

/// Accepts contexts with the keys of a keytab.
#[derive(Debug)]
pub struct Acceptor(Credentials);

/// The result of accepting a client's initial token.
#[derive(Debug)]
pub struct Accepted {
    pub context: Context,
    /// The reply token for the client.
    pub token: Bytes,
    /// The client's principal, such as `ann@FARM.EXAMPLE`.
    pub principal: String,
    /// The principal's local user name, according to `auth_to_local` in krb5.conf.
    pub local: Option<String>,
    /// The remaining lifetime of the ticket.
    pub lasts: Duration,
}

impl Acceptor {
    /// Uses the keytab's keys for `service`, such as `nfs`, with any host name. The file is read again for each
    /// context.
    ///
    /// # Errors
    /// The library is not installed, or the keytab has no key for the service.
    pub fn new(keytab: &Path, service: &str) -> Result<Self, GssError> {
        let name = Name::service(service)?;
        // Disable the replay cache, which would write and sync a file for every ticket. An attacker who replays a
        // ticket gets a context but does not know its keys.
        let store = [(c"keytab", file(keytab)), (c"rcache", c"none:".to_owned())];
        Credentials::acquire(&name, Usage::Accept, &store).map(Self)
    }

    /// Accepts a client's initial token. Blocks: it reads files and may look up names over the network.
    ///
    /// # Errors
    /// The token is not a valid ticket for a key in the keytab.
    pub fn accept(&self, token: &[u8]) -> Result<Accepted, GssError> {
        let Established { handle, token, source, lifetime } = Handle::accept(&self.0, token)?;
        let principal = source.display()?;
        Ok(Accepted { context: Context::of(handle), token, principal, local: source.local(), lasts: lifetime })
    }
}

/// An established security context, with the session keys that only its two ends share.
#[derive(Debug)]
pub struct Context(Mutex<Handle>);

impl Context {
    fn of(handle: Handle) -> Self {
        Self(Mutex::new(handle))
    }

    /// Restores a context from the output of [`Context::export`].
    ///
    /// # Errors
    /// The data is invalid, or from an incompatible release of the library.
    pub fn import(exported: &[u8]) -> Result<Self, GssError> {
        Handle::import(exported).map(Self::of)
    }

    /// Serializes the context, including its keys, for another process. This destroys the local context.
    ///
    /// # Errors
    /// The library reports an error.
    pub fn export(self) -> Result<Bytes, GssError> {
        self.0.into_inner().export()
    }

    /// Computes the message integrity code (MIC) of a message.
    ///
    /// # Errors
    /// The library reports an error.
    pub fn sign(&self, message: &[u8]) -> Result<Bytes, GssError> {
        self.0.lock().sign(message)
    }

    /// Verifies the peer's MIC of a message.
    ///
    /// # Errors
    /// The MIC is invalid.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> Result<(), GssError> {
        self.0.lock().verify(message, signature)
    }

    /// Encrypts a message.
    ///
    /// # Errors
    /// The library reports an error.
    pub fn wrap(&self, message: &[u8]) -> Result<Bytes, GssError> {
        self.0.lock().wrap(message)
    }

    /// Decrypts a message from the peer. Returns `None` if it is authentic but was not encrypted.
    ///
    /// # Errors
    /// The message fails verification.
    pub fn unwrap(&self, wrapped: &[u8]) -> Result<Option<Bytes>, GssError> {
        self.0.lock().unwrap(wrapped)
    }
}

/// The client side of context establishment, for tests and benchmarks.
#[derive(Debug)]
pub struct Initiator {
    credentials: Credentials,
    handle: Option<Handle>,
}

impl Initiator {
    /// Acquires credentials for a principal whose keys are in a keytab.
    ///
    /// # Errors
    /// The library is not installed, or no ticket can be obtained.
    pub fn new(principal: &str, keytab: &Path) -> Result<Self, GssError> {
        // Use an in-memory credential cache for each principal.
        let cache = CString::new(format!("MEMORY:{principal}")).unwrap_or_default();
        let store = [(c"client_keytab", file(keytab)), (c"ccache", cache)];
        let credentials = Credentials::acquire(&Name::principal(principal)?, Usage::Initiate, &store)?;
        Ok(Self { credentials, handle: None })
    }

    /// Creates the initial token for a service, such as `nfs@cache.example`.
    ///
    /// # Errors
    /// No ticket for the service can be obtained.
    pub fn begin(&mut self, service: &str) -> Result<Bytes, GssError> {
        self.step(service, &[])
    }

    /// Completes the context with the service's reply token.
    ///
    /// # Errors
    /// Mutual authentication fails.
    pub fn finish(&mut self, service: &str, token: &[u8]) -> Result<Context, GssError> {
        self.step(service, token)?;
        let handle = self.handle.take();
        handle.map(Context::of).ok_or_else(|| GssError::Missing("no security context was initiated".into()))
    }

    fn step(&mut self, service: &str, token: &[u8]) -> Result<Bytes, GssError> {
        let (handle, output) =
            Handle::initiate(self.handle.take(), &self.credentials, &Name::service(service)?, token)?;
        self.handle = Some(handle);
        Ok(output)
    }
}

fn file(path: &Path) -> CString {
    // A path with a NUL byte is invalid. It becomes the empty string here.
    CString::new([b"FILE:", path.as_os_str().as_bytes()].concat()).unwrap_or_default()
}
