//! What the jobs of `forebay-benches applications` cost the source and their clients. `--record` makes the recordings.

mod replay;

use std::{sync::Arc, time::Duration};

use forebay_cache::{CachedOptions, CachedSource, Consistency};
use forebay_fixtures::{model::Files, upstream::Upstream, virtual_time, wire::Wire};
use forebay_sources::{budget::*, metered::MeteredSource};
use forebay_store::{Cache, CacheOptions};

use self::replay::{Cost, Job};

const NEAR: (Duration, u64) = (Duration::from_millis(2), 25_000_000);
const FAR: (Duration, u64) = (Duration::from_millis(80), 125_000_000);

async fn through_node(job: &Job, link: (Duration, u64), consistency: Consistency) -> Cost {
    let files = Files::default();
    job.create(&files).await;
    let upstream = Upstream::new(files.0.clone());
    upstream.wire.set(Wire::new(link)).unwrap();
    let source: Arc<_> = MeteredSource::new(upstream.clone(), Budget::new(BudgetMode::None, None, 0.0), "test");
    let options: CachedOptions = crate::shared::cluster::options(consistency);
    let cached =
        CachedSource::new(("/x", "test://x"), source, Cache::open(CacheOptions::ram(8 << 30)).unwrap(), options, 1);
    job.through(&cached, &upstream).await
}

#[test]
fn baseline() {
    for name in "textures plates headers usd faidx cohort variants verilog netcdf weights images container".split(' ') {
        virtual_time::test(|| async {
            let job = Job::recorded(name);
            for link in [NEAR, FAR] {
                let show = |cost: Cost| {
                    format!("{:.0}/{}/{}", cost.time.div_duration_f64(link.0), cost.calls, cost.bytes / 1_000_000)
                };
                let direct = show(job.directly(&Wire::new(link)).await);
                let default = show(through_node(&job, link, Consistency::CloseToOpen).await);
                println!(
                    "{name} {link:?} {direct} {default} {}",
                    show(through_node(&job, link, Consistency::Scratch).await)
                );
            }
        });
    }
}
