# What a fleet is made of. Each refusal names what would be accepted.

variable "name" {
  description = "The cluster's name. Everything that is made carries it, and secrets are kept under /forebay/NAME."
  type        = string

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,22}[a-z0-9]$", var.name))
    error_message = "name must be 2 to 24 lower-case letters, digits and hyphens, begin with a letter and not end with a hyphen, as \"farm\"."
  }
}

variable "ami_id" {
  description = "The image that deploy/packer makes."
  type        = string

  validation {
    condition     = can(regex("^ami-[0-9a-f]{8,17}$", var.ami_id))
    error_message = "ami_id must be the id of an image, as \"ami-0123456789abcdef0\"; deploy/packer makes one."
  }
}

variable "vpc_id" {
  description = "The network that the fleet is in."
  type        = string
}

variable "subnet_ids" {
  description = "One private subnet in each zone that the fleet is to be in. Three zones outlive the loss of one."
  type        = list(string)

  validation {
    condition     = length(var.subnet_ids) > 0 && length(distinct(var.subnet_ids)) == length(var.subnet_ids)
    error_message = "subnet_ids must name at least one subnet, and none twice."
  }
}

variable "aws_access" {
  description = "How nodes reach AWS (Auto Scaling, Elastic Load Balancing, SSM, CloudWatch): \"route\", the subnets' default route; \"endpoints\", interface endpoints in the VPC."
  type        = string
  default     = "route"

  validation {
    condition     = contains(["route", "endpoints"], var.aws_access)
    error_message = "aws_access must be \"route\" (each subnet has a default route, to a NAT gateway for example) or \"endpoints\" (the VPC has interface endpoints for autoscaling, elasticloadbalancing, ssm and monitoring)."
  }
}

variable "https_proxy" {
  description = "A proxy for calls to AWS, as http://proxy.example.com:3128; null for none."
  type        = string
  default     = null

  validation {
    condition     = var.https_proxy == null || can(regex("^http://[A-Za-z0-9.-]+:[0-9]+$", var.https_proxy))
    error_message = "https_proxy must be http://HOST:PORT, as \"http://proxy.example.com:3128\", or null."
  }
}

variable "exports" {
  description = "What clients see, and where it comes from. options are those of `forebay serve --export`. They count when the cluster begins; later, `forebay export` changes what is served."
  type = list(object({
    name    = string
    source  = string
    options = optional(list(string), [])
  }))

  validation {
    condition     = length(var.exports) > 0 && alltrue([for export in var.exports : startswith(export.name, "/")])
    error_message = "exports must have at least one entry, and each name must begin with a slash, as \"/tools\"."
  }
  validation {
    condition     = alltrue([for export in var.exports : can(regex("^nfs3?://[^/]+/", export.source))])
    error_message = "The source of an export must be nfs://HOST[:PORT]/PATH (NFSv4.2 or 4.1) or nfs3://HOST[:PORT]/PATH. A directory of a node (file://) cannot be a cluster's: each node would serve another one."
  }
}

variable "source_cidrs" {
  description = "Networks that the exports' sources are in."
  type        = list(string)

  validation {
    condition     = length(var.source_cidrs) > 0 && alltrue([for cidr in var.source_cidrs : can(cidrhost(cidr, 0))])
    error_message = "source_cidrs must list at least one network, as \"10.20.0.0/16\"."
  }
}

variable "source_ports" {
  description = "TCP ports that nodes may reach there. NFSv3 sources need the portmapper's (111) and the one that answers MOUNT as well."
  type        = list(number)
  default     = [2049]

  validation {
    condition     = contains(var.source_ports, 111) || alltrue([for export in var.exports : startswith(export.source, "nfs://") || anytrue([for option in export.options : startswith(option, "mountport=")])])
    error_message = "An export has a source nfs3://, whose portmapper must be reached: source_ports must have 111 and the port that answers MOUNT, as [2049, 111, 635], or the export the option mountport=PORT."
  }
}

variable "client_cidrs" {
  description = "Networks that clients are in. With one of IPv6 the balancer has an address of either kind, for which its subnets need IPv6 too; nodes then see those clients with the balancer's own address."
  type        = list(string)

  validation {
    condition     = length(var.client_cidrs) > 0 && alltrue([for cidr in var.client_cidrs : can(cidrhost(cidr, 0)) && !endswith(cidr, "/0")])
    error_message = "client_cidrs must list networks, as \"10.0.0.0/8\", and not the whole internet: NFS clients are believed who their users are."
  }
}

variable "direct_reads" {
  description = "Whether clients read large files straight from the nodes that have them (NFSv4.1 and newer, pNFS), past the balancer and its price for each gigabyte. Lets client_cidrs of IPv4 reach nodes at port 2049. Needs an image whose forebay knows --client-address."
  type        = bool
  default     = false
}

variable "monitoring_cidrs" {
  description = "Networks from which Prometheus scrapes the nodes on port 9049. They can read metrics and status; actions need the admin token."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for cidr in var.monitoring_cidrs : can(cidrhost(cidr, 0)) && !endswith(cidr, "/0")])
    error_message = "monitoring_cidrs must list networks, as \"10.30.0.5/32\", and not the whole internet."
  }
}

variable "mount_version" {
  description = "The version of NFS in the mount line that comes out."
  type        = string
  default     = "4.2"

  validation {
    condition     = contains(["4.1", "4.2"], var.mount_version)
    error_message = "mount_version must be \"4.1\" or \"4.2\". Clients cannot mount with NFSv3 or 4.0; sources may be NFSv3 (nfs3://)."
  }
}

variable "instance_types" {
  description = "Types of one architecture, the image's, the best first. Ten or more make Spot last; the smallest of them should be able to do a node's work."
  type        = list(string)
  default = [
    "m6gd.xlarge", "m7gd.xlarge", "r6gd.xlarge", "r7gd.xlarge", "c6gd.2xlarge",
    "c7gd.2xlarge", "m6gd.2xlarge", "m7gd.2xlarge", "r6gd.2xlarge", "r7gd.2xlarge",
  ]

  validation {
    condition     = length(var.instance_types) > 0 && length(var.instance_types) <= 40
    error_message = "instance_types must have 1 to 40 types, as \"m6gd.xlarge\"."
  }
}

variable "cache_disk" {
  description = "Where cached data is kept beside memory: \"instance-store\", all local NVMe disks as one; \"none\", nowhere."
  type        = string
  default     = "instance-store"

  validation {
    condition     = contains(["instance-store", "none"], var.cache_disk)
    error_message = "cache_disk must be \"instance-store\" (all local NVMe disks as one) or \"none\" (memory alone)."
  }
}

variable "ram_cache" {
  description = "Memory for cached data, as \"8GiB\"; null for a quarter of the machine's. With types of several sizes leave it so."
  type        = string
  default     = null

  validation {
    condition     = var.ram_cache == null || can(regex("^[1-9][0-9]*(MiB|GiB)$", var.ram_cache))
    error_message = "ram_cache must be a size, as \"512MiB\" or \"8GiB\", or null."
  }
}

variable "min_size" {
  description = "Nodes at least."
  type        = number
  default     = 3

  validation {
    condition     = var.min_size >= 3
    error_message = "min_size must be at least 3: with fewer nodes the loss of one stops all changes."
  }
}

variable "max_size" {
  description = "Nodes at most. Replacements of Spot instances start before the old ones end, so leave room."
  type        = number
  default     = 12

  validation {
    condition     = var.max_size > var.min_size && var.max_size <= 500
    error_message = "max_size must be more than min_size, so that a new node can start before an old one ends, and at most 500, which is what a balancer takes in a zone."
  }
}

variable "on_demand_base" {
  description = "So many nodes are On-Demand instances, and they alone vote. The others are Spot instances, but for on_demand_percentage of them."
  type        = number
  default     = 3

  validation {
    condition     = contains([3, 5, 7], var.on_demand_base) && var.on_demand_base <= var.min_size
    error_message = "on_demand_base must be 3, 5 or 7 and not more than min_size: these nodes are the voters, and most of them must outlive anything."
  }
}

variable "on_demand_percentage" {
  description = "Of the nodes beyond on_demand_base, so many percent are On-Demand instances as well. 100: no Spot at all."
  type        = number
  default     = 0

  validation {
    condition     = var.on_demand_percentage >= 0 && var.on_demand_percentage <= 100
    error_message = "on_demand_percentage must be 0 (Spot) to 100 (no Spot)."
  }
}

variable "target_throughput" {
  description = "Bytes a second that a node should send to clients on the average; with more, nodes are added. Take about 60 % of the smallest type's baseline bandwidth: for m6gd.xlarge (1.25 Gbit/s) 94 MB/s."
  type        = number
  default     = 94000000

  validation {
    condition     = var.target_throughput >= 1000000
    error_message = "target_throughput is in bytes a second and must be at least 1000000."
  }
}

variable "target_connections" {
  description = "Connections that a node should have on the average; with more, nodes are added."
  type        = number
  default     = 2000

  validation {
    condition     = var.target_connections >= 10
    error_message = "target_connections must be at least 10."
  }
}

variable "drain_seconds" {
  description = "How long a node may take to hand over its clients. Spot instances have what is left of their two minutes."
  type        = number
  default     = 100

  validation {
    condition     = var.drain_seconds >= 10 && var.drain_seconds <= 3600
    error_message = "drain_seconds must be 10 to 3600."
  }
}

variable "kms_key_arn" {
  description = "A key of yours for the secrets and the nodes' root disks, whose policy lets AWSServiceRoleForAutoScaling use it; null for the account's own."
  type        = string
  default     = null

  validation {
    condition     = var.kms_key_arn == null || can(regex("^arn:[a-z-]+:kms:[a-z0-9-]+:[0-9]{12}:key/", var.kms_key_arn))
    error_message = "kms_key_arn must be the ARN of a key, as \"arn:aws:kms:eu-west-1:123456789012:key/…\" (not of an alias), or null."
  }
}

variable "alarm_actions" {
  description = "ARNs that alarms are sent to, of SNS topics for example."
  type        = list(string)
  default     = []
}

variable "alarm_budget_hours" {
  description = "Alarm once a source's throughput budget would be spent within so many hours."
  type        = number
  default     = 24
}

variable "alarm_hit_ratio" {
  description = "Alarm while less than so many percent of what clients read comes from the cache."
  type        = number
  default     = 50
}

variable "deletion_protection" {
  description = "Whether the balancer, whose name clients have mounted, refuses to be deleted."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for everything that is made."
  type        = map(string)
  default     = {}
}
