//! The targets of symbolic links are warmed once, and serve all nodes.

use forebay_cache::{
    Consistency,
    manage::{progress::Progress, selection::Selection, warm::WarmOptions},
};
use forebay_fixtures::{apply, model::Content, superuser};
use tokio::time::{Duration, sleep};

use crate::{
    shared::cluster::{Cluster, options},
    whole_tree,
};

const LINKS: u64 = 30;

#[apply(in_virtual_time)]
async fn warmed_links_are_read_once_for_the_whole_cluster() {
    let cluster = Cluster::start(3, options(Consistency::CloseToOpen)).await;
    (0..LINKS)
        .for_each(|number| cluster.files.create(&number.to_string(), Content::Symlink(format!("to {number}").into())));
    sleep(Duration::from_secs(3)).await;
    for member in cluster.members.values() {
        let target = whole_tree(&member.cached, &member.root);
        let own = target.select(Selection { own_stripes_only: true, ..Selection::default() });
        own.warm(&WarmOptions { parallel: None, pin: false }, &Progress::default()).await;
    }
    assert_eq!(cluster.upstream.take_calls()["readlink"], LINKS);
    for number in 0..LINKS {
        for (member, link) in cluster.lookup_everywhere(number.to_string().as_bytes()).await {
            assert_eq!(member.cached.read_link(&superuser(), &link).await.unwrap(), format!("to {number}"));
        }
    }
    assert_eq!(cluster.upstream.take_calls().get("readlink"), None);
}
