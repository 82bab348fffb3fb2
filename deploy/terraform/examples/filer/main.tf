# A filer that is there already, with some volumes over NFSv4.1 and an old one over NFSv3, in front of which nodes are On-Demand instances
# alone. Its exports must let the nodes in, as root (no_root_squash or "superuser sys"): nodes act for their clients' users.

provider "aws" {
  region = var.region
}

module "forebay" {
  source = "../.."

  name       = "studio"
  ami_id     = var.ami_id
  vpc_id     = var.vpc_id
  subnet_ids = var.subnet_ids

  client_cidrs = var.client_cidrs
  source_cidrs = ["${var.filer_address}/32"]
  # NFS, the portmapper, and where this filer answers MOUNT.
  source_ports = [2049, 111, 635]

  exports = [
    # Read by everybody and published by a job at night: attributes are believed for long.
    { name = "/tools", source = "nfs://${var.filer_address}/vol/tools", options = ["ro", "policy=read-mostly"] },
    # Worked on through the cache and beside it.
    { name = "/projects", source = "nfs://${var.filer_address}/vol/projects", options = ["policy=close-to-open", "quota=400GiB"] },
    # Homes must never show what was a moment ago.
    { name = "/home", source = "nfs://${var.filer_address}/vol/home", options = ["policy=strict"] },
    { name = "/archive", source = "nfs3://${var.filer_address}/vol/archive", options = ["ro", "readahead=32MiB"] },
  ]

  instance_types = ["im4gn.xlarge", "im4gn.2xlarge"]
  # 60 % of 6.25 Gbit/s.
  target_throughput    = 470000000
  on_demand_percentage = 100
  max_size             = 6
  kms_key_arn          = var.kms_key_arn
  alarm_actions        = var.alarm_actions
}

output "mount" {
  description = "What clients run."
  value       = module.forebay.mount_command
}

output "node_security_group_id" {
  description = "For a rule at the filer."
  value       = module.forebay.node_security_group_id
}
