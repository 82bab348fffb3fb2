//! Clusters of real processes: bootstrap, joining, restarts, refused nodes, leader failure and loss of quorum.

mod admission;
mod delegations;
mod disks;
mod encryption;
mod exports;
mod failover;
mod fencing;
mod growth;
mod layouts;
mod lifecycle;
mod lock_contention;
mod nfs3_locks;
mod proxies;
mod publishing;
mod quorum;
mod ranges;
mod recalls;
mod recovery;
mod removed;
mod restore;
mod source_restart;
mod stall;
mod standalone;
mod state;
mod traces;
mod write_delegations;
