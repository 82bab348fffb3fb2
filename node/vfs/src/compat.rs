//! The names of earlier releases. Each module is re-exported where its items were.

pub mod keeping {
    #[deprecated(note = "use `delegation::DelegationRecord`")]
    pub type Kept = crate::delegation::DelegationRecord;
    #[deprecated(note = "use `delegation::Registration`")]
    pub type Leave = crate::delegation::Registration;
    #[deprecated(note = "use `delegation::DelegationReturn`")]
    pub type Returned = crate::delegation::DelegationReturn;
    #[deprecated(note = "use `delegation::ClaimedDelegations`")]
    pub type Claimed = crate::delegation::ClaimedDelegations;
    #[deprecated(note = "use `delegation::RecallStatus`")]
    pub type TakenBack = crate::delegation::RecallStatus;
    #[deprecated(note = "use `delegation::ClientLocation`")]
    pub type Whereabouts = crate::delegation::ClientLocation;
    pub use crate::delegation::DelegationHost as Clients;
    pub use crate::delegation::DelegationRegistry as Keepers;
}

pub mod remote {
    pub use crate::remote::{AttributeSource as Word, OwnerGrant as OwnersWord};
    #[deprecated(note = "use `remote::LookupTarget`")]
    pub type Place = crate::remote::LookupTarget;
    #[deprecated(note = "use `remote::LookupOptions`")]
    pub type Want = crate::remote::LookupOptions;
    #[deprecated(note = "use `remote::LookupResult`")]
    pub type Seen = crate::remote::LookupResult;
    #[deprecated(note = "use `remote::ObjectInfo`")]
    pub type SeenObject = crate::remote::ObjectInfo;
    #[deprecated(note = "use `remote::RequestContext`")]
    pub type OnBehalf = crate::remote::RequestContext;
    #[deprecated(note = "use `remote::CreateResult`")]
    pub type Made = crate::remote::CreateResult;
    #[deprecated(note = "use `remote::WccData`")]
    pub type Changed = crate::remote::WccData;
    pub use crate::remote::OpenPin as KeepsOpen;
}

pub mod volume {
    pub use crate::volume::{downcast as own, downcast_arc as own_shared};
    #[deprecated(note = "use `volume::NeedsPin`")]
    pub type NeedsKeeping<'a> = crate::volume::NeedsPin<'a>;
    #[deprecated(note = "use `volume::AccessAndAttributes`")]
    pub type Looked = crate::volume::AccessAndAttributes;
    #[deprecated(note = "use `volume::PinnedFile`")]
    pub type KeptOpen = crate::volume::PinnedFile;
}
