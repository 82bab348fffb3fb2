//! Bindings to MIT's GSS-API library, with wrappers that free its objects on drop.
//!
//! The library receives only its own handles, or memory that outlives the call. The methods of [`Handle`] take `&mut
//! self`, so a context is used by one thread at a time. Credentials and names are immutable or locked by the library.

use std::{
    ffi::{CStr, CString, c_char, c_int, c_void},
    ptr::{null, null_mut},
    sync::OnceLock,
    time::Duration,
};

use bytes::Bytes;

use super::GssError;

/// The file name passed to `dlopen`.
pub const FILE: &str = "libgssapi_krb5.so.2";

/// The error bits of a major status. The lower half holds supplementary information, such as out-of-order delivery,
/// which RPCSEC_GSS checks itself.
const ERRORS: u32 = 0xffff_0000;
const CONTINUE_NEEDED: u32 = 1;
const ENCRYPT: c_int = 1;
const MUTUAL: u32 = 2;

type Opaque = *mut c_void;

#[repr(C)]
struct Buffer {
    length: usize,
    value: Opaque,
}

impl Buffer {
    /// An input buffer. The cast to a mutable pointer is sound because the library only reads it.
    fn of(bytes: &[u8]) -> Self {
        Self { length: bytes.len(), value: bytes.as_ptr().cast_mut().cast() }
    }

    fn empty() -> Self {
        Self { length: 0, value: null_mut() }
    }
}

#[repr(C)]
struct Oid {
    length: u32,
    elements: *const c_void,
}

// SAFETY: an `Oid` points only to static, immutable data.
unsafe impl Sync for Oid {}

#[repr(C)]
struct OidSet {
    count: usize,
    elements: *const Oid,
}

#[repr(C)]
struct Pair {
    key: *const c_char,
    value: *const c_char,
}

#[repr(C)]
struct Store {
    count: u32,
    elements: *const Pair,
}

const fn oid(der: &'static [u8]) -> Oid {
    Oid { length: der.len() as u32, elements: der.as_ptr().cast() }
}

/// OIDs of the Kerberos mechanism (RFC 4121), and of the name types for services (RFC 2743 §4.1) and principals (RFC
/// 1964 §2.1.1).
static KERBEROS: Oid = oid(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 0x01, 0x02, 0x02]);
static SERVICE: Oid = oid(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 0x01, 0x02, 0x01, 0x04]);
static PRINCIPAL: Oid = oid(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 0x01, 0x02, 0x02, 0x01]);

/// Declares `Functions`, the table of library functions, and its loader.
macro_rules! functions {
    ($($name:ident($($argument:ty),*);)*) => {
        struct Functions { $($name: unsafe extern "C" fn($($argument),*) -> u32),* }

        impl Functions {
            fn load() -> Result<Self, String> {
                let library = open()?;
                Ok(Self { $($name: {
                    let name = concat!(stringify!($name), "\0");
                    // SAFETY: the name is NUL-terminated, and the library is never closed.
                    let found = unsafe { libc::dlsym(library, name.as_ptr().cast()) };
                    if found.is_null() {
                        return Err(format!("missing symbol {}", stringify!($name)));
                    }
                    // SAFETY: the signature matches the declaration in gssapi.h or gssapi_ext.h.
                    unsafe { std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($argument),*) -> u32>(found) }
                }),* })
            }
        }
    };
}

functions! {
    gss_import_name(*mut u32, *const Buffer, *const Oid, *mut Opaque);
    gss_release_name(*mut u32, *mut Opaque);
    gss_display_name(*mut u32, Opaque, *mut Buffer, *mut *const Oid);
    gss_localname(*mut u32, Opaque, *const Oid, *mut Buffer);
    gss_display_status(*mut u32, u32, c_int, *const Oid, *mut u32, *mut Buffer);
    gss_release_buffer(*mut u32, *mut Buffer);
    gss_acquire_cred_from(
        *mut u32, Opaque, u32, *const OidSet, c_int, *const Store, *mut Opaque, *mut *mut OidSet, *mut u32
    );
    gss_release_cred(*mut u32, *mut Opaque);
    gss_accept_sec_context(
        *mut u32, *mut Opaque, Opaque, *const Buffer, *const c_void, *mut Opaque, *mut *const Oid, *mut Buffer, *mut u32, *mut u32,
        *mut Opaque
    );
    gss_init_sec_context(
        *mut u32, Opaque, *mut Opaque, Opaque, *const Oid, u32, u32, *const c_void, *const Buffer, *mut *const Oid, *mut Buffer,
        *mut u32, *mut u32
    );
    gss_delete_sec_context(*mut u32, *mut Opaque, *mut Buffer);
    gss_export_sec_context(*mut u32, *mut Opaque, *mut Buffer);
    gss_import_sec_context(*mut u32, *const Buffer, *mut Opaque);
    gss_get_mic(*mut u32, Opaque, u32, *const Buffer, *mut Buffer);
    gss_verify_mic(*mut u32, Opaque, *const Buffer, *const Buffer, *mut u32);
    gss_wrap(*mut u32, Opaque, c_int, u32, *const Buffer, *mut c_int, *mut Buffer);
    gss_unwrap(*mut u32, Opaque, *const Buffer, *mut Buffer, *mut c_int, *mut u32);
}

fn open() -> Result<*mut c_void, String> {
    let file = CString::new(FILE).unwrap_or_default();
    // SAFETY: the name is NUL-terminated. The library runs the same initializers as in any program linked to it.
    let library = unsafe { libc::dlopen(file.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    if !library.is_null() {
        return Ok(library);
    }
    // SAFETY: `dlerror` is per thread, and the text is copied before another call can replace it.
    let error = unsafe { libc::dlerror() };
    if error.is_null() {
        return Err("cannot load the library".into());
    }
    // SAFETY: as above, and the text is non-null and NUL-terminated.
    Err(unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned())
}

fn functions() -> Result<&'static Functions, GssError> {
    static LOADED: OnceLock<Result<Functions, String>> = OnceLock::new();
    LOADED.get_or_init(Functions::load).as_ref().map_err(|error| GssError::Missing(error.clone()))
}

/// The function table, for callers that hold a library object and so know that the library is loaded.
fn loaded() -> &'static Functions {
    functions().expect("the library stays open")
}

/// An output buffer allocated by the library.
struct Output(Buffer);

// SAFETY: this value is the sole owner of the memory.
unsafe impl Send for Output {}
// SAFETY: shared access only reads.
unsafe impl Sync for Output {}

impl Output {
    fn new() -> Self {
        Self(Buffer::empty())
    }

    fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(self.as_ref()).into_owned()
    }
}

impl AsRef<[u8]> for Output {
    fn as_ref(&self) -> &[u8] {
        if self.0.value.is_null() {
            return &[];
        }
        // SAFETY: the library set `length` to the size of the allocation, which lives until `self` is dropped.
        unsafe { std::slice::from_raw_parts(self.0.value.cast(), self.0.length) }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.0.value.is_null() {
            // SAFETY: the library allocated the buffer, and no reference to it remains.
            unsafe { (loaded().gss_release_buffer)(&mut 0, &raw mut self.0) };
        }
    }
}

fn check_status(major: u32, minor: u32) -> Result<(), GssError> {
    if major & ERRORS == 0 {
        return Ok(());
    }
    let texts = [(major, 1), (minor, 2)].map(|(status, kind)| {
        let mut text = Output::new();
        // SAFETY: all pointer arguments outlive the call.
        unsafe { (loaded().gss_display_status)(&mut 0, status, kind, &raw const KERBEROS, &mut 0, &raw mut text.0) };
        text.text()
    });
    // Prefer the mechanism's minor status text, which is more specific.
    let [general, specific] = texts;
    let text = if minor == 0 || specific.is_empty() { general } else { specific };
    Err(GssError::Refused { major, minor, text })
}

/// A GSS-API name of a principal or service.
#[derive(Debug)]
pub struct Name(Opaque);

impl Name {
    /// A host-based service name: `nfs@cache.example`, or `nfs` for any host.
    pub fn service(text: &str) -> Result<Self, GssError> {
        Self::import(text, &SERVICE)
    }

    pub fn principal(text: &str) -> Result<Self, GssError> {
        Self::import(text, &PRINCIPAL)
    }

    fn import(text: &str, kind: &'static Oid) -> Result<Self, GssError> {
        let (mut minor, mut name) = (0, null_mut());
        let text = Buffer::of(text.as_bytes());
        // SAFETY: all pointer arguments outlive the call.
        let major = unsafe { (functions()?.gss_import_name)(&mut minor, &raw const text, kind, &raw mut name) };
        check_status(major, minor).map(|()| Self(name))
    }

    pub fn display(&self) -> Result<String, GssError> {
        let (mut minor, mut text) = (0, Output::new());
        // SAFETY: all pointer arguments outlive the call, and the name is a handle from the library.
        let major = unsafe { (loaded().gss_display_name)(&mut minor, self.0, &raw mut text.0, null_mut()) };
        check_status(major, minor).map(|()| text.text())
    }

    /// The local user name that the principal maps to, if any.
    pub fn local(&self) -> Option<String> {
        let (mut minor, mut text) = (0, Output::new());
        // SAFETY: as above.
        let major = unsafe { (loaded().gss_localname)(&mut minor, self.0, &raw const KERBEROS, &raw mut text.0) };
        check_status(major, minor).ok().map(|()| text.text())
    }
}

impl Drop for Name {
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: the library created the name, and no reference to it remains.
            unsafe { (loaded().gss_release_name)(&mut 0, &raw mut self.0) };
        }
    }
}

/// What credentials are for.
#[derive(Clone, Copy, Debug)]
pub enum Usage {
    Initiate = 1,
    Accept = 2,
}

/// A credential handle: an acceptor's keys or an initiator's tickets.
#[derive(Debug)]
pub struct Credentials(Opaque);

// SAFETY: the library locks credentials internally.
unsafe impl Send for Credentials {}
// SAFETY: as for `Send`.
unsafe impl Sync for Credentials {}

impl Credentials {
    /// Acquires credentials for `name` from the keytab or credential cache that `store` specifies.
    pub fn acquire(name: &Name, usage: Usage, store: &[(&CStr, CString)]) -> Result<Self, GssError> {
        let pairs: Vec<Pair> =
            store.iter().map(|(key, value)| Pair { key: key.as_ptr(), value: value.as_ptr() }).collect();
        let store = Store { count: pairs.len() as u32, elements: pairs.as_ptr() };
        let mechanisms = OidSet { count: 1, elements: &raw const KERBEROS };
        let (mut minor, mut credentials) = (0, null_mut());
        // SAFETY: all pointer arguments outlive the call, and the library copies what it retains.
        let major = unsafe {
            (functions()?.gss_acquire_cred_from)(
                &mut minor,
                name.0,
                u32::MAX,
                &raw const mechanisms,
                usage as c_int,
                &raw const store,
                &raw mut credentials,
                null_mut(),
                null_mut(),
            )
        };
        check_status(major, minor).map(|()| Self(credentials))
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        // SAFETY: the library created the credentials, and no reference to them remains.
        unsafe { (loaded().gss_release_cred)(&mut 0, &raw mut self.0) };
    }
}

/// A context that was accepted.
pub struct Established {
    pub handle: Handle,
    pub token: Bytes,
    pub source: Name,
    pub lifetime: Duration,
}

/// A security context handle.
#[derive(Debug)]
pub struct Handle(Opaque);

// SAFETY: a context may be used from any thread, as long as only one uses it at a time.
unsafe impl Send for Handle {}

impl Handle {
    pub fn accept(credentials: &Credentials, token: &[u8]) -> Result<Established, GssError> {
        let (mut minor, mut lifetime) = (0, 0);
        let (mut handle, mut source, mut output) = (Self(null_mut()), Name(null_mut()), Output::new());
        let token = Buffer::of(token);
        // SAFETY: all pointer arguments outlive the call. The outputs are freed on drop, whatever the status.
        let major = unsafe {
            (functions()?.gss_accept_sec_context)(
                &mut minor,
                &raw mut handle.0,
                credentials.0,
                &raw const token,
                null(),
                &raw mut source.0,
                null_mut(),
                &raw mut output.0,
                null_mut(),
                &mut lifetime,
                null_mut(),
            )
        };
        check_status(major, minor)?;
        if major & CONTINUE_NEEDED != 0 {
            // Only DCE-style Kerberos needs more than one round trip.
            return Err(GssError::Refused {
                major,
                minor,
                text: "context establishment in several round trips is not supported".into(),
            });
        }
        Ok(Established { handle, token: output.into_bytes(), source, lifetime: Duration::from_secs(lifetime.into()) })
    }

    /// Produces the next token for a service. `token` is the service's reply to the previous one, or empty at first.
    pub(crate) fn initiate(
        partial: Option<Self>,
        credentials: &Credentials,
        service: &Name,
        token: &[u8],
    ) -> Result<(Self, Bytes), GssError> {
        let (mut minor, mut output) = (0, Output::new());
        let (mut handle, token) = (partial.unwrap_or(Self(null_mut())), Buffer::of(token));
        // SAFETY: as in `accept`.
        let major = unsafe {
            (functions()?.gss_init_sec_context)(
                &mut minor,
                credentials.0,
                &raw mut handle.0,
                service.0,
                &raw const KERBEROS,
                MUTUAL,
                0,
                null(),
                &raw const token,
                null_mut(),
                &raw mut output.0,
                null_mut(),
                null_mut(),
            )
        };
        check_status(major, minor).map(|()| (handle, output.into_bytes()))
    }

    pub fn import(exported: &[u8]) -> Result<Self, GssError> {
        let (mut minor, mut handle) = (0, Self(null_mut()));
        let exported = Buffer::of(exported);
        // SAFETY: all pointer arguments outlive the call.
        let major =
            unsafe { (functions()?.gss_import_sec_context)(&mut minor, &raw const exported, &raw mut handle.0) };
        check_status(major, minor).map(|()| handle)
    }

    pub fn export(mut self) -> Result<Bytes, GssError> {
        let (mut minor, mut exported) = (0, Output::new());
        // SAFETY: all pointer arguments outlive the call. The library sets the handle to null when it frees the
        // context.
        let major = unsafe { (loaded().gss_export_sec_context)(&mut minor, &raw mut self.0, &raw mut exported.0) };
        check_status(major, minor).map(|()| exported.into_bytes())
    }

    pub fn sign(&mut self, message: &[u8]) -> Result<Bytes, GssError> {
        let (mut minor, mut signature, message) = (0, Output::new(), Buffer::of(message));
        // SAFETY: all pointer arguments outlive the call, and the context is valid.
        let major = unsafe { (loaded().gss_get_mic)(&mut minor, self.0, 0, &raw const message, &raw mut signature.0) };
        check_status(major, minor).map(|()| signature.into_bytes())
    }

    pub fn verify(&mut self, message: &[u8], signature: &[u8]) -> Result<(), GssError> {
        let (mut minor, message, signature) = (0, Buffer::of(message), Buffer::of(signature));
        // SAFETY: as above.
        let major = unsafe {
            (loaded().gss_verify_mic)(&mut minor, self.0, &raw const message, &raw const signature, null_mut())
        };
        check_status(major, minor)
    }

    pub fn wrap(&mut self, message: &[u8]) -> Result<Bytes, GssError> {
        let (mut minor, mut wrapped, message) = (0, Output::new(), Buffer::of(message));
        // SAFETY: as above.
        let major = unsafe {
            (loaded().gss_wrap)(&mut minor, self.0, ENCRYPT, 0, &raw const message, null_mut(), &raw mut wrapped.0)
        };
        check_status(major, minor).map(|()| wrapped.into_bytes())
    }

    pub fn unwrap(&mut self, wrapped: &[u8]) -> Result<Option<Bytes>, GssError> {
        let (mut minor, mut is_encrypted, mut message) = (0, 0, Output::new());
        let wrapped = Buffer::of(wrapped);
        // SAFETY: as above.
        let major = unsafe {
            (loaded().gss_unwrap)(
                &mut minor,
                self.0,
                &raw const wrapped,
                &raw mut message.0,
                &mut is_encrypted,
                null_mut(),
            )
        };
        check_status(major, minor).map(|()| (is_encrypted != 0).then(|| message.into_bytes()))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: the library created the context, and no reference to it remains.
            unsafe { (loaded().gss_delete_sec_context)(&mut 0, &raw mut self.0, null_mut()) };
        }
    }
}
