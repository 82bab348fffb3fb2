# A render farm's cache: three zones, three On-Demand nodes that vote, up to 37 Spot nodes that come and go with the load, in front of a
# file system that is paid for by what is read of it.

provider "aws" {
  region = var.region
}

module "forebay" {
  source = "../.."

  name       = "render"
  ami_id     = var.ami_id
  vpc_id     = var.vpc_id
  subnet_ids = var.subnet_ids

  client_cidrs = var.client_cidrs
  source_cidrs = var.source_cidrs
  # Prometheus.
  monitoring_cidrs = var.monitoring_cidrs
  # Textures and caches of a scene, past the balancer.
  direct_reads = true

  exports = [{
    name   = "/assets"
    source = var.source_url
    # Each node counts for itself: a tenth of a file system of 2 TiB, for the ten nodes that there mostly are.
    options = ["policy=read-mostly", "budget=bursting:200GiB"]
  }]

  # All of arm64, with a local disk, and at least what m6gd.xlarge has. Many types in many zones are what keeps Spot instances.
  instance_types = [
    "m6gd.xlarge", "m7gd.xlarge", "m6gd.2xlarge", "m7gd.2xlarge",
    "r6gd.xlarge", "r7gd.xlarge", "r6gd.2xlarge", "r7gd.2xlarge",
    "c6gd.2xlarge", "c7gd.2xlarge", "im4gn.xlarge", "im4gn.2xlarge",
  ]

  min_size           = 3
  max_size           = 40
  on_demand_base     = 3
  target_connections = 1000
  alarm_actions      = var.alarm_actions
  tags               = { team = "render" }
}

output "mount" {
  description = "What clients run."
  value       = module.forebay.mount_command
}
