# Input variables of the module.

variable "name" {
  description = "Cluster name. It names all resources, and the secrets are stored under /forebay/NAME."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,22}[a-z0-9]$", var.name))
    error_message = "name must be 2 to 24 lower-case letters, digits and hyphens, begin with a letter and not end with a hyphen, such as \"farm\"."
  }
}

variable "ami_id" {
  description = "ID of the AMI built with deploy/packer."
  type        = string

  validation {
    condition     = can(regex("^ami-[0-9a-f]{8,17}$", var.ami_id))
    error_message = "ami_id must be an AMI ID, such as \"ami-0123456789abcdef0\"; build one with deploy/packer."
  }
}

variable "vpc_id" {
  description = "ID of the VPC for the cluster."
  type        = string
}

variable "subnet_ids" {
  description = "Private subnets, one per Availability Zone. With three zones, the cluster survives the loss of one."
  type        = list(string)

  validation {
    condition     = length(var.subnet_ids) > 0 && length(distinct(var.subnet_ids)) == length(var.subnet_ids)
    error_message = "subnet_ids must list at least one subnet, without duplicates."
  }
}

variable "aws_access" {
  description = "How nodes reach the AWS APIs (Auto Scaling, EC2, Elastic Load Balancing, SSM, CloudWatch): \"route\" for the subnets' default route, which must not be an internet gateway, or \"endpoints\" for interface endpoints in the VPC."
  type        = string
  default     = "route"

  validation {
    condition     = contains(["route", "endpoints"], var.aws_access)
    error_message = "aws_access must be \"route\" (each subnet has a default route, to a NAT gateway for example) or \"endpoints\" (the VPC has interface endpoints for autoscaling, ec2, elasticloadbalancing, ssm and monitoring)."
  }
}

variable "https_proxy" {
  description = "Proxy for AWS API calls, such as http://proxy.example.com:3128, or null for none."
  type        = string
  default     = null

  validation {
    condition     = var.https_proxy == null || can(regex("^http://[A-Za-z0-9.-]+:[0-9]+$", var.https_proxy))
    error_message = "https_proxy must be http://HOST:PORT, such as \"http://proxy.example.com:3128\", or null."
  }
}

variable "exports" {
  description = "Initial exports and discovery rules (discover=on), with their sources. options are those of `forebay serve --export`, one per element. They must name the clients, and ro or rw. A change replaces all nodes, and a running cluster keeps its own exports until you apply it with `forebay export`."
  type = list(object({
    name    = string
    source  = string
    options = optional(list(string), [])
  }))

  validation {
    condition     = length(var.exports) > 0 && alltrue([for export in var.exports : startswith(export.name, "/")])
    error_message = "exports must have at least one entry, and each name must begin with a slash, such as \"/tools\"."
  }
  validation {
    condition     = alltrue([for export in var.exports : can(regex("^nfs3?://[^/]+/", export.source))])
    error_message = "The source of an export must be nfs://HOST[:PORT]/PATH (NFSv4.2 or 4.1) or nfs3://HOST[:PORT]/PATH. A cluster cannot export a local directory (file://), because each node would serve different files."
  }
  validation {
    condition = alltrue([for export in var.exports :
      can(regex("(^|[, ])(clients=|[^, =(]*[*?.:@]|[^, =(]+[(])", join(",", export.options))) &&
      can(regex("(^|[, ])r[ow]($|[, ])|[^, ][(]", join(",", export.options)))
    ])
    error_message = "The options of each export must name its clients (networks, addresses, names or \"*\"), and ro or rw, such as [\"10.0.0.0/16\", \"ro\"] or [\"10.0.1.0/24(rw)\", \"10.0.0.0/16(ro)\"]. Add \"insecure\" if clients mount with noresvport, through NAT or over IPv6."
  }
  validation {
    condition     = alltrue([for sources in values({ for export in var.exports : export.name => export.source... if !contains(export.options, "discover=on") }) : length(sources) == 1])
    error_message = "Two exports have the same name. Only discovery rules (discover=on) may share one."
  }
}

variable "id_domain" {
  description = "Domain of NFSv4 owner names, or \"any\" to accept all. By default it is that of the owner of each export's root, or else the instance's. A change replaces all nodes."
  type        = string
  default     = null
}

variable "backup_to" {
  description = "Directory at a file server for the cluster's backups, as nfs://HOST[:PORT]/PATH[,OPTION…] or nfs3://…. A cluster without a writable export needs it. source_cidrs and source_ports must cover the server."
  type        = string
  default     = null

  validation {
    condition     = var.backup_to == null || can(regex("^nfs3?://[^/,]+/", var.backup_to))
    error_message = "backup_to must be nfs://HOST[:PORT]/PATH or nfs3://HOST[:PORT]/PATH, or null. A local directory would be deleted with its instance."
  }
}

variable "source_cidrs" {
  description = "CIDR blocks of the exports' sources, and of the server of backup_to."
  type        = list(string)

  validation {
    condition     = length(var.source_cidrs) > 0 && alltrue([for cidr in var.source_cidrs : can(cidrhost(cidr, 0))])
    error_message = "source_cidrs must list at least one CIDR block, such as \"10.20.0.0/16\"."
  }
}

variable "source_ports" {
  description = "TCP ports that nodes may reach in source_cidrs. NFSv3 sources and export discovery use the port mapper (111) and the MOUNT port. The default has the MOUNT ports of ONTAP (635) and Linux (20048). Each port takes one security group rule per CIDR block."
  type        = list(number)
  default     = [2049, 111, 635, 20048]

  validation {
    condition     = contains(var.source_ports, 111) || alltrue([for export in var.exports : startswith(export.source, "nfs://") || anytrue([for option in export.options : startswith(option, "mountport=")])])
    error_message = "For an nfs3:// source, source_ports must have 111 (the port mapper) and the MOUNT port, such as [2049, 111, 635], unless the export sets mountport=PORT."
  }
}

variable "client_cidrs" {
  description = "CIDR blocks of the clients. An IPv6 block makes the load balancer dual-stack, which requires IPv6 in its subnets; nodes then see IPv6 clients with the load balancer's address, and the port mapper is reachable over TCP only."
  type        = list(string)

  validation {
    condition     = length(var.client_cidrs) > 0 && alltrue([for cidr in var.client_cidrs : can(cidrhost(cidr, 0)) && !endswith(cidr, "/0")])
    error_message = "client_cidrs must list CIDR blocks, such as \"10.0.0.0/8\", and not the whole internet: AUTH_SYS trusts the user IDs that clients send."
  }
}

variable "port_mapper" {
  description = "Opens the nodes' port mapper (port 111), so that NFSv3 clients mount without port options. With the load balancer, it limits max_size to 225. The default, null, opens it if max_size is within that limit."
  type        = bool
  default     = null

  validation {
    condition     = var.port_mapper != true || length(var.floating_addresses) > 0 || var.max_size <= local.max_nodes_with_port_mapper
    error_message = "port_mapper needs a max_size of at most 225: each node then counts twice towards the load balancer's limit of 500 targets, and an instance refresh adds a tenth."
  }
}

variable "mount_port" {
  description = "A further TCP and UDP port for MOUNT, such as 20048, for NFSv3 clients that mount with mountport=. With the load balancer, it limits max_size to 150, or to 225 with port_mapper = false. A change replaces all nodes."
  type        = number
  default     = null

  validation {
    condition     = var.mount_port == null ? true : var.mount_port >= 1 && var.mount_port <= 65535 && floor(var.mount_port) == var.mount_port
    error_message = "mount_port must be a port from 1 to 65535, such as 20048, or null."
  }
  validation {
    condition     = var.mount_port == null ? true : !contains([111, 2049, 2050, 2051, 9049], var.mount_port)
    error_message = "mount_port is a port that nodes already use: 111 (port mapper), 2049 (NFS), 2050 and 2051 (peers) or 9049 (admin). Choose another, such as 20048. Clients with mountport=2049,mountproto=tcp need no mount_port."
  }
  validation {
    condition     = var.mount_port == null || local.is_floating || local.max_size <= local.max_nodes_with_mount_port
    error_message = "mount_port needs a max_size of at most 150, or 225 with port_mapper = false: each node counts once per port towards the load balancer's limit of 500 targets, and an instance refresh adds a tenth. Lower max_size, or use floating_addresses."
  }
}

variable "nfs4" {
  description = "Serves NFSv4. With false, clients that state no version use NFSv3. A change replaces all nodes."
  type        = bool
  default     = true
  nullable    = false

  validation {
    condition     = var.nfs4 || !var.direct_reads
    error_message = "direct_reads enables pNFS, which needs NFSv4. Remove direct_reads, or nfs4 = false."
  }
}

variable "nfs4_root" {
  description = "Directory that NFSv4 clients see as /, like fsid=0 in exports(5). NFSv3 clients use whole paths. A change replaces all nodes."
  type        = string
  default     = null

  validation {
    condition     = var.nfs4_root == null || can(regex("^/", var.nfs4_root)) && !can(regex("/[.][.]?(/|$)|//", var.nfs4_root))
    error_message = "nfs4_root must be an absolute path without \".\", \"..\" or \"//\", such as \"/srv/nfs\", or null."
  }
}

variable "lock_callbacks" {
  description = "Lets nodes connect to TCP ports 111 to 65535 of the IPv4 client_cidrs, for NFSv3 locks. Each block takes one outbound rule. The default, null, allows it if the port mapper is open and the rules fit in the security group's default quota."
  type        = bool
  default     = null
}

variable "direct_reads" {
  description = "Enables pNFS: clients (NFSv4.1 and later) read large files directly from the nodes, bypassing the load balancer and its per-gigabyte charge. Opens port 2049 of the nodes to the IPv4 client_cidrs. Requires an AMI whose forebay supports --client-address."
  type        = bool
  default     = false
}

variable "monitoring_cidrs" {
  description = "CIDR blocks from which Prometheus scrapes the nodes on port 9049. They can read health, status, problems and metrics; all else requires the admin token."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for cidr in var.monitoring_cidrs : can(cidrhost(cidr, 0)) && !endswith(cidr, "/0")])
    error_message = "monitoring_cidrs must list CIDR blocks, such as \"10.30.0.5/32\", and not the whole internet."
  }
}

variable "mount_version" {
  description = "NFS version in the mount_command output, for the exports that NFSv4 reaches."
  type        = string
  default     = "4.2"

  validation {
    condition     = contains(["4.1", "4.2"], var.mount_version)
    error_message = "mount_version must be \"4.1\" or \"4.2\". It affects only the mount_command output: clients and sources may also use NFSv3."
  }
}

variable "instance_types" {
  description = "EC2 instance types of the AMI's architecture, in order of preference. Ten or more reduce Spot interruptions. The smallest must be able to carry a node's load."
  type        = list(string)
  default = [
    "m6gd.xlarge", "m7gd.xlarge", "r6gd.xlarge", "r7gd.xlarge", "c6gd.2xlarge",
    "c7gd.2xlarge", "m6gd.2xlarge", "m7gd.2xlarge", "r6gd.2xlarge", "r7gd.2xlarge",
  ]

  validation {
    condition     = length(var.instance_types) > 0 && length(var.instance_types) <= 40
    error_message = "instance_types must list 1 to 40 types, such as \"m6gd.xlarge\"."
  }
}

variable "cache_disk" {
  description = "Disk for the NVMe store: \"instance-store\" for all local NVMe disks, \"ebs\" for cache_volumes, or \"none\" to cache in RAM only."
  type        = string
  default     = "instance-store"

  validation {
    condition     = contains(["instance-store", "ebs", "none"], var.cache_disk)
    error_message = "cache_disk must be \"instance-store\" (all local NVMe disks), \"ebs\" or \"none\" (RAM only)."
  }
}

variable "ram_cache" {
  description = "Size of the RAM cache, such as \"8GiB\", or null for a quarter of the instance's memory. Leave it null if the instance types differ in size."
  type        = string
  default     = null

  validation {
    condition     = var.ram_cache == null || can(regex("^[1-9][0-9]*(MiB|GiB)$", var.ram_cache))
    error_message = "ram_cache must be a size, such as \"512MiB\" or \"8GiB\", or null."
  }
}

variable "min_size" {
  description = "Minimum number of nodes."
  type        = number
  default     = 3

  validation {
    condition     = var.min_size >= 3
    error_message = "min_size must be at least 3: with fewer nodes, the loss of one stops all mutations."
  }
}

variable "max_size" {
  description = "Maximum number of nodes. Leave headroom, because replacements start before the old Spot instances terminate."
  type        = number
  default     = 12

  validation {
    condition     = var.max_size > var.min_size && var.max_size <= 450
    error_message = "max_size must be greater than min_size, so that a replacement can start before the old node terminates, and at most 450: the load balancer's limit is 500 targets, and an instance refresh adds a tenth."
  }
}

variable "on_demand_base" {
  description = "Number of On-Demand instances that are the voters. Further nodes are Spot instances, except for on_demand_percentage of them."
  type        = number
  default     = 3

  validation {
    condition     = contains([3, 5, 7], var.on_demand_base) && var.on_demand_base <= var.min_size
    error_message = "on_demand_base must be 3, 5 or 7 and at most min_size: these nodes are the voters, and a quorum of them must stay up."
  }
}

variable "on_demand_percentage" {
  description = "Percentage of the nodes beyond on_demand_base that are On-Demand instances. 100 disables Spot."
  type        = number
  default     = 0

  validation {
    condition     = var.on_demand_percentage >= 0 && var.on_demand_percentage <= 100
    error_message = "on_demand_percentage must be between 0 (all Spot) and 100 (no Spot)."
  }
}

variable "target_throughput" {
  description = "Scaling target for the average bytes per second that a node sends, to clients, peers and sources. Use about 60 % of the smallest type's baseline bandwidth: 94 MB/s for m6gd.xlarge (1.25 Gbit/s)."
  type        = number
  default     = 94000000

  validation {
    condition     = var.target_throughput >= 1000000
    error_message = "target_throughput is in bytes per second and must be at least 1000000."
  }
}

variable "target_connections" {
  description = "Scaling target for the average number of connections per node."
  type        = number
  default     = 2000

  validation {
    condition     = var.target_connections >= 10
    error_message = "target_connections must be at least 10."
  }
}

variable "disable_scale_in" {
  description = "Keeps the group from shrinking when the load falls, so that an idle fleet retains its cache. It still scales out."
  type        = bool
  default     = false
  nullable    = false
}

variable "drain_seconds" {
  description = "Maximum time for a node to move its clients and its cached data when its instance is terminated. A Spot interruption limits it to the rest of the two-minute notice. More than 10800 needs a longer termination hook (README.md)."
  type        = number
  default     = 1800

  validation {
    condition     = var.drain_seconds >= 10 && var.drain_seconds <= 86400
    error_message = "drain_seconds must be between 10 and 86400."
  }
}

variable "kms_key_arn" {
  description = "Customer managed KMS key for the secrets, volumes and logs, or null for the account's default keys. Its policy must allow AWSServiceRoleForAutoScaling to use it, and CloudWatch Logs if log_retention_days is set."
  type        = string
  default     = null

  validation {
    condition     = var.kms_key_arn == null || can(regex("^arn:[a-z-]+:kms:[a-z0-9-]+:[0-9]{12}:key/", var.kms_key_arn))
    error_message = "kms_key_arn must be the ARN of a key (not of an alias), such as \"arn:aws:kms:eu-west-1:123456789012:key/…\", or null."
  }
}

variable "alarm_actions" {
  description = "ARNs that alarms notify, such as SNS topics."
  type        = list(string)
  default     = []
}

variable "alarm_budget_hours" {
  description = "Alarm when a source's throughput budget would run out within this many hours."
  type        = number
  default     = 24
}

variable "alarm_hit_ratio" {
  description = "Alarm when the cache hit ratio is below this percentage."
  type        = number
  default     = 50
}

variable "deletion_protection" {
  description = "Protects the load balancer, whose address clients have mounted, from deletion."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
  default     = {}
}

variable "floating_addresses" {
  description = "Selects floating addresses instead of the load balancer: one unused IPv4 CIDR block inside each of subnet_ids, in the same order, such as [\"10.0.1.16/29\"]."
  type        = list(string)
  default     = []
  nullable    = false

  validation {
    condition     = contains([0, length(var.subnet_ids)], length(var.floating_addresses))
    error_message = "floating_addresses must have one block for each of subnet_ids."
  }
  validation {
    condition     = alltrue([for cidr in var.floating_addresses : can(regex("^[0-9.]+/(2[4-9]|3[0-2])$", cidr)) && try(cidrsubnet(cidr, 0, 0) == cidr, false)])
    error_message = "floating_addresses must list aligned IPv4 CIDR blocks from /24 to /32, such as \"10.0.1.16/29\"."
  }
  validation {
    condition     = try(sum([for cidr in var.floating_addresses : pow(2, 32 - split("/", cidr)[1])]), 0) <= 400
    error_message = "floating_addresses may have at most 400 addresses in total, which is the limit of a Route 53 record."
  }
  validation {
    condition     = var.single_node ? length(var.floating_addresses) <= 1 : var.min_size >= 2 * length(var.floating_addresses)
    error_message = "floating_addresses needs a min_size of two nodes per subnet, because an address fails over only within its subnet. With single_node, use one subnet."
  }
  validation {
    condition     = length(var.floating_addresses) == 0 || !anytrue([for cidr in var.client_cidrs : strcontains(cidr, ":")])
    error_message = "floating_addresses serves IPv4 clients only. Remove the IPv6 blocks from client_cidrs, or use the load balancer."
  }
}

variable "balancer_addresses" {
  description = "Fixed IPv4 addresses of the load balancer: one in each of subnet_ids, in the same order. By default AWS chooses them. Set them before clients mount."
  type        = list(string)
  default     = []
  nullable    = false

  validation {
    condition     = contains([0, length(var.subnet_ids)], length(var.balancer_addresses)) && alltrue([for address in var.balancer_addresses : can(cidrnetmask("${address}/32"))])
    error_message = "balancer_addresses must have one IPv4 address for each of subnet_ids."
  }
  validation {
    condition     = length(var.balancer_addresses) == 0 || length(var.floating_addresses) == 0
    error_message = "balancer_addresses cannot be combined with floating_addresses, which creates no load balancer."
  }
}

variable "dns_name" {
  description = "DNS name that clients mount, such as \"cache.example.com\". The default is the load balancer's own name, or NAME.forebay.internal with floating_addresses."
  type        = string
  default     = null

  validation {
    condition     = var.dns_name == null || can(regex("^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\\.)+[a-z][a-z0-9-]*$", var.dns_name))
    error_message = "dns_name must be a full lower-case name without a final dot, such as \"cache.example.com\", or null."
  }
}

variable "dns_zone_id" {
  description = "ID of an existing Route 53 hosted zone for dns_name, or null to create a private zone in the VPC."
  type        = string
  default     = null

  validation {
    condition     = var.dns_zone_id == null || var.dns_name != null
    error_message = "dns_zone_id needs a dns_name in that zone."
  }
}

variable "security_group_id" {
  description = "ID of an existing security group for the nodes and the load balancer. The module then creates no group and no rule; README.md lists the rules that are needed."
  type        = string
  default     = null

  validation {
    condition     = var.security_group_id == null || can(regex("^sg-[0-9a-f]+$", var.security_group_id))
    error_message = "security_group_id must be an ID, such as \"sg-0123456789abcdef0\", or null."
  }
}

variable "instance_profile_arn" {
  description = "ARN of an existing instance profile whose role has the policy in the output node_policy. The module then creates nothing in IAM."
  type        = string
  default     = null

  validation {
    condition     = var.instance_profile_arn == null || can(regex("^arn:[a-z-]+:iam::[0-9]{12}:instance-profile/.", var.instance_profile_arn))
    error_message = "instance_profile_arn must be the ARN of an instance profile (not of a role), or null."
  }
}

variable "pre_start_script" {
  description = "Script that runs as root at every boot before the node starts, for example to join LDAP. The node does not start if it fails. It is part of the user data, so it must contain no secret."
  type        = string
  default     = null

  validation {
    condition     = var.pre_start_script == null || can(regex("^#![^\r\n]+\n", var.pre_start_script))
    error_message = "pre_start_script must begin with a line such as #!/bin/bash, and have Unix line endings."
  }
}

variable "post_start_script" {
  description = "Script that runs as root at every boot once the node serves. Its failure does not affect the node. It is part of the user data, so it must contain no secret."
  type        = string
  default     = null

  validation {
    condition     = var.post_start_script == null || can(regex("^#![^\r\n]+\n", var.post_start_script))
    error_message = "post_start_script must begin with a line such as #!/bin/bash, and have Unix line endings."
  }
}

variable "log_retention_days" {
  description = "Sends the nodes' journals to the CloudWatch log group /forebay/NAME, and retains them for this many days: a value that CloudWatch supports, such as 7, 30 or 365. null sends no logs."
  type        = number
  default     = null
}

variable "ena_express" {
  description = "Enables ENA Express on those of instance_types that support it."
  type        = bool
  default     = false
}

variable "cache_volumes" {
  description = "Each node's gp3 volumes for cache_disk = \"ebs\": their number, and the size (GiB), IOPS and throughput (MiB/s) of each. They are deleted with the instance."
  type = object({
    count      = optional(number, 1)
    size       = optional(number, 1024)
    iops       = optional(number, 3000)
    throughput = optional(number, 125)
  })
  default = {}

  validation {
    condition     = contains(range(1, 9), var.cache_volumes.count) && var.cache_volumes.size >= 1
    error_message = "cache_volumes must have a count of 1 to 8, and a size of at least 1 GiB."
  }
  validation {
    condition     = var.cache_volumes.iops >= 3000 && var.cache_volumes.iops <= max(3000, 500 * var.cache_volumes.size) && var.cache_volumes.throughput >= 125 && var.cache_volumes.throughput <= var.cache_volumes.iops / 4
    error_message = "cache_volumes must be valid for gp3: iops from 3000 to 500 times the size, and a throughput from 125 to a quarter of iops."
  }
}

variable "single_node" {
  description = "Runs one On-Demand node for a trial, without failover or scaling. Overrides min_size, max_size and on_demand_base. A replacement continues from the final backup, or after a failure needs `forebay recover`."
  type        = bool
  default     = false
}
