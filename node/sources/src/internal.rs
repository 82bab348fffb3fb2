//! What the node needs of the sources beyond their released interface. Unstable: this module is not covered by the
//! compatibility promise.

use crate::nfs4::Nfs4Connection;

/// Ends a connection, and leaves its opens at the server. Returns whether no session remains there.
pub async fn detach(connection: &Nfs4Connection) -> bool {
    connection.detach().await
}
