//! What each model imposes. `docs/internals/testing.md` names the origin of each behaviour.

/// The behaviour of one filer over one protocol version.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent behaviours")]
pub struct Profile {
    /// The name of its directory at the real server, and of its export.
    pub name: &'static str,
    pub(super) host: &'static str,
    pub(super) is_nfs3: bool,
    pub(super) minor_version_max: u32,
    /// The largest READ and WRITE.
    pub(super) transfer_max: u32,
    pub(super) slots: u32,
    /// The largest reply that a slot caches.
    pub(super) cached_reply_max: u32,
    /// Filehandles have 128 bytes.
    pub(super) has_long_handles: bool,
    /// Owners are sent as `name@domain`, and numbers are refused.
    pub(super) requires_owner_names: bool,
    pub(super) has_acls: bool,
    /// Listings omit `.snapshot`, but a LOOKUP finds it.
    pub(super) hides_snapshots: bool,
    /// The number of addresses. Each has its own write verifier and commits only its own writes. If there are several,
    /// one of them fails while it has uncommitted data.
    pub(super) heads: u8,
    /// An owner may write to a read-only file without having it open for writing.
    pub(super) has_owner_override: bool,
    /// A session may use several connections.
    pub(super) allows_trunking: bool,
}

impl Profile {
    const LINUX: Self = Self {
        name: "",
        host: "",
        is_nfs3: false,
        minor_version_max: 2,
        transfer_max: 1 << 20,
        slots: u32::MAX,
        cached_reply_max: u32::MAX,
        has_long_handles: false,
        requires_owner_names: false,
        has_acls: true,
        hides_snapshots: false,
        heads: 1,
        has_owner_override: true,
        allows_trunking: true,
    };

    /// ONTAP over NFSv4.1 and NFSv3, PowerScale over NFSv4.2 and NFSv3, and EFS.
    pub const ALL: [Self; 5] = [
        Self {
            name: "ontap4",
            host: "ontap4.model.test",
            minor_version_max: 1,
            transfer_max: 64 << 10,
            slots: 4,
            cached_reply_max: 640,
            requires_owner_names: true,
            has_acls: false,
            hides_snapshots: true,
            has_owner_override: false,
            ..Self::LINUX
        },
        Self { name: "ontap3", host: "ontap3.model.test", is_nfs3: true, transfer_max: 64 << 10, ..Self::LINUX },
        Self {
            name: "powerscale4",
            host: "powerscale4.model.test",
            requires_owner_names: true,
            hides_snapshots: true,
            ..Self::LINUX
        },
        Self {
            name: "powerscale3",
            host: "powerscale3.model.test",
            is_nfs3: true,
            transfer_max: 64 << 10,
            hides_snapshots: true,
            heads: 3,
            ..Self::LINUX
        },
        Self {
            name: "efs",
            // Nodes recognise EFS by its name. Only the model's name server is reachable from the namespace.
            host: "fs-0.efs.model.amazonaws.com",
            minor_version_max: 1,
            has_long_handles: true,
            has_acls: false,
            has_owner_override: false,
            allows_trunking: false,
            ..Self::LINUX
        },
    ];

    pub(super) fn lists(&self, name: &[u8]) -> bool {
        !self.hides_snapshots || name != b".snapshot"
    }
}
