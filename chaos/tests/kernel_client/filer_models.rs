//! An everyday workload runs through three nodes and the models of commercial filers.
use std::time::Duration;

use anyhow::{Context, Result};
use forebay_chaos::lab::{
    filer_model::{FilerModels, Profile},
    kernel_client::KernelClient,
    net::Net,
    server::{Behind, Server},
};

use super::{check_outcome, client};

#[test]
fn cp_git_and_sqlite_work_through_each_filer_model() -> Result<()> {
    let (net, limit) = (Net::create()?, Duration::from_secs(500));
    let names = Profile::ALL.map(|profile| profile.name).join(" ");
    let filer = KernelClient::new(include_str!("../guest/modelled-filer.sh")).variable("PROFILES", &names);
    let mut filer = filer.file_server().memory_mb(512).limit(limit).boot(&net)?;
    filer.wait_for("MARK serving")?;
    let models = FilerModels::start(&net, filer.address())?;
    let export = |profile: Profile| {
        let source = profile.source(&format!("/mnt/filer/{}", profile.name));
        // NFSv3 sources and EFS cannot hold the exclusive locks of SQLite.
        let locks = if source.starts_with("nfs3:") || profile.name == "efs" { "local" } else { "on" };
        format!("--export=/{}={source},*,rw,insecure,no_root_squash,actimeo=1s,locks={locks}", profile.name)
    };
    let exports = Profile::ALL.map(export).to_vec();
    let server = Server::start_in_cluster_with(&net, Vec::new(), 10, Behind::Directories, 0, exports)?;
    let ports = [0, 1].map(|node| server.nfs_address_of(node).port().to_string()).join(" ");
    let guest = client(&net, include_str!("../guest/everyday.sh")).variable("PORTS", ports);
    let mut guest = guest.variable("PROFILES", &names).limit(limit).boot(&net)?;

    guest.wait_for("MARK change").with_context(|| server.log())?;
    filer.signal("change")?;
    filer.wait_for("MARK changed")?;
    guest.signal("changed")?;
    check_outcome("client", guest.wait()?).with_context(|| server.log())?;
    filer.signal("end")?;
    check_outcome("source", filer.wait()?)?;
    models.check()
}
