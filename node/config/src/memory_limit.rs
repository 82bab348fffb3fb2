//! Reads the memory limit of this process.

use std::path::Path;

use procfs::{Current as _, Meminfo, ProcessCGroup, process::Process};

/// The lower of the process's cgroup limit and the machine's memory, in bytes; `u64::MAX` if neither is known.
pub fn own_memory_limit() -> u64 {
    // Unlike sysinfo(2), /proc/meminfo has the limit of an LXC container.
    let machine = Meminfo::current().map_or(u64::MAX, |memory| memory.mem_total);
    let groups = Process::myself().and_then(|process| process.cgroups()).map(|groups| groups.0).unwrap_or_default();
    let limit = cgroup_limit(&groups, Path::new("/sys/fs/cgroup"));
    limit.unwrap_or(u64::MAX).min(machine)
}

fn cgroup_limit(groups: &[ProcessCGroup], root: &Path) -> Option<u64> {
    let own = |is_it: fn(&&ProcessCGroup) -> bool| {
        groups.iter().find(is_it).map_or("", |it| it.pathname.trim_start_matches('/'))
    };
    // Under cgroup v1, a container has its own group at the top of the hierarchy, whatever its path.
    let v1 = [own(|group| group.controllers.iter().any(|name| name == "memory")), ""];
    let v1 = v1.map(|group| root.join("memory").join(group).join("memory.limit_in_bytes"));
    let files = v1.into_iter().chain([root.join(own(|group| group.hierarchy == 0)).join("memory.max")]);
    files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_found_under_both_cgroup_versions() {
        for (groups, file) in [
            ("0::/service\n", "service/memory.max"),
            ("4:memory:/service\n0::/\n", "memory/service/memory.limit_in_bytes"),
            ("4:memory:/kubepods/container\n", "memory/memory.limit_in_bytes"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "4096\n").unwrap();
            let parsed: procfs::ProcessCGroups = procfs::FromRead::from_read(groups.as_bytes()).unwrap();
            assert_eq!(cgroup_limit(&parsed.0, root.path()), Some(4096), "{groups}");
        }
    }
}
