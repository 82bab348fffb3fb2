//! The names of earlier releases. Each module is re-exported where its items were.

mod methods;

pub mod root {
    pub mod shared {
        pub use crate::cluster_state::{devices, locks};

        pub mod delegations {
            pub use crate::cluster_state::delegations::*;
            pub use crate::cluster_state::delegations::{
                adopt as take_over, register as tell, report_return as returned,
            };
            #[deprecated(note = "use `AdoptedDelegations`")]
            pub type Taken = crate::cluster_state::delegations::AdoptedDelegations;
        }

        pub mod duplicates {
            #[deprecated(note = "use `ReplayWitness`")]
            pub type Duplicates = crate::cluster_state::replay_witness::ReplayWitness;
        }
    }
}

pub mod encryption {
    pub use crate::encryption::{owner_suffix as mark_of, qualify_owner as named, suffix_matches as is_same};
    #[deprecated(note = "use `TlsIdentity`")]
    pub type Shown = crate::encryption::TlsIdentity;
}

pub mod files {
    #[deprecated(note = "use `ExportObject`")]
    pub type FileNode = crate::files::ExportObject;

    pub mod node {
        #[deprecated(note = "use `ExportObject`")]
        pub type FileNode = crate::files::ExportObject;
        #[deprecated(note = "use `FilePin`")]
        pub type KeptFile = crate::files::object::FilePin;
    }
}

pub mod attributes {
    pub use crate::files::attributes::{of_entry as of_told, restrict_to_version as in_words_of};
}

pub mod export {
    #[deprecated(note = "use `DenyReason`")]
    pub type KeptOut = crate::files::export::DenyReason;
}

pub mod key {
    pub use crate::files::key::StateKey as FileKey;
}

pub mod names {
    pub use crate::files::names::validate as judge;
}

pub mod compound {
    pub use crate::front::compound::handle as answer;
    #[deprecated(note = "use `ReceivedCall`")]
    pub type Arrived = crate::front::compound::ReceivedCall;
}

pub mod relay {
    #[deprecated(note = "use `Routed`")]
    pub type Settled = crate::front::relay::Routed;
}

pub mod nfs3 {
    pub use crate::nfs3::{handle as answer, is_nfs3_call as is_meant};
}

pub mod ops {
    pub mod ahead {
        pub use crate::ops::write_delegation::*;
        pub use crate::ops::write_delegation::{
            attributes_cached as attributes_known, flush as sent, has_local_writer as is_written_here,
            has_writer as is_written,
        };
        #[deprecated(note = "use `ListedFiles`")]
        pub type Listed = crate::ops::write_delegation::ListedFiles;
    }

    pub mod changes {
        pub use crate::ops::break_delegation::{
            begin as change, begin_by_name as change_name, begin_create as new_name,
            begin_without_open as change_without_open, recall_all as clear_elsewhere,
        };
        #[deprecated(note = "use `MutationGuard`")]
        pub type Change<'a> = crate::ops::break_delegation::MutationGuard<'a>;
    }
}

pub mod delegations {
    pub use crate::ops::delegations::{
        check_claim as judge_claim, deleg_return as give_back, get_dir_delegation as of_directory,
        needs_rpc as must_ask, replace_open as in_place_of_open,
    };
}

pub mod layouts {
    pub use crate::ops::layouts::{layout_return as give_back, recall_on_ring_change as recall_as_the_ring_turns};
}

pub mod recalls {
    pub use crate::ops::recalls::{
        ServerDelegationHost as Holders, recall_conflicting as make_way, recall_oldest as make_room,
    };
}

pub mod slowest {
    #[deprecated(note = "use `Origin`")]
    pub type Asker = crate::slowest::Origin;
}

pub mod state {
    pub use crate::files::key::StateKey as FileKey;

    pub mod replies {
        pub use crate::state::drc::CallId;
        #[deprecated(note = "use `DuplicateRequestCache`")]
        pub type Replies = crate::state::drc::DuplicateRequestCache;
    }

    pub mod rooms {
        #[deprecated(note = "use `FreeSpaceCache`")]
        pub type Rooms = crate::state::free_space::FreeSpaceCache;
    }
}

pub mod callbacks {
    pub use crate::state::callbacks::default_credential as usual_caller;
}

pub mod clients {
    #[deprecated(note = "use `MigrationState`")]
    pub type Stay = crate::state::clients::MigrationState;
    #[deprecated(note = "use `DelegationCapabilities`")]
    pub type Ahead = crate::state::clients::DelegationCapabilities;
}

pub mod state_files {
    #[deprecated(note = "use `StateTable`")]
    pub type Files = crate::state::files::StateTable;
    #[deprecated(note = "use `StateidAccess`")]
    pub type Granted = crate::state::files::StateidAccess;
    #[deprecated(note = "use `DelegationRequest`")]
    pub type Applicant = crate::state::files::DelegationRequest;
    #[deprecated(note = "use `DelegationInfo`")]
    pub type Delegated = crate::state::files::DelegationInfo;
    #[deprecated(note = "use `RegistryId`")]
    pub type KeptAs = crate::state::files::RegistryId;
}

pub mod locks {
    #[deprecated(note = "use `LockConflict`")]
    pub type Held = crate::state::locks::LockConflict;
}

pub mod recovery {
    pub use crate::state::recovery::check_grace as judge;
}

pub mod sessions {
    #[deprecated(note = "use `WaitGuard`")]
    pub type Waiting<'a> = crate::state::sessions::WaitGuard<'a>;
}

pub mod users {
    #[deprecated(note = "use `UserKey`")]
    pub type Who = crate::users::UserKey;
    #[deprecated(note = "use `UserLookup`")]
    pub type Known = crate::users::UserLookup;
}
