# Security groups. Clients reach only the load balancer, unless `direct_reads` lets them read from nodes. Nodes connect
# to each other directly, because the load balancer does not support hairpinning. Amazon's DNS, time and metadata
# services need no rule.

locals {
  # NFS (also relayed for clients of other nodes), chunks, control.
  between_nodes = { nfs = 2049, chunks = 2050, control = 2051 }
  from_balancer = { nfs = 2049, health = 9049 }
  to_sources    = { for pair in setproduct(var.source_cidrs, var.source_ports) : "${pair[0]}:${pair[1]}" => { cidr = pair[0], port = pair[1] } }
  is_ipv6       = { for cidr in toset(concat(var.client_cidrs, var.monitoring_cidrs, var.source_cidrs)) : cidr => strcontains(cidr, ":") }
}

resource "aws_security_group" "balancer" {
  name        = "${var.name}-balancer"
  description = "The address that clients of ${var.name} mount"
  vpc_id      = var.vpc_id
  tags        = merge(local.tags, { Name = "${var.name}-balancer" })
}

resource "aws_security_group" "node" {
  name        = "${var.name}-node"
  description = "Forebay nodes of ${var.name}"
  vpc_id      = var.vpc_id
  tags        = merge(local.tags, { Name = "${var.name}-node" })
}

resource "aws_vpc_security_group_ingress_rule" "clients" {
  for_each          = toset(var.client_cidrs)
  security_group_id = aws_security_group.balancer.id
  description       = "NFS from clients"
  ip_protocol       = "tcp"
  from_port         = 2049
  to_port           = 2049
  cidr_ipv4         = local.is_ipv6[each.value] ? null : each.value
  cidr_ipv6         = local.is_ipv6[each.value] ? each.value : null
}

resource "aws_vpc_security_group_egress_rule" "balancer" {
  for_each                     = local.from_balancer
  security_group_id            = aws_security_group.balancer.id
  description                  = "To nodes: ${each.key}"
  ip_protocol                  = "tcp"
  from_port                    = each.value
  to_port                      = each.value
  referenced_security_group_id = aws_security_group.node.id
}

# Traffic through the load balancer matches its security group, although client addresses are preserved.
resource "aws_vpc_security_group_ingress_rule" "balancer" {
  for_each                     = local.from_balancer
  security_group_id            = aws_security_group.node.id
  description                  = "From the balancer: ${each.key}"
  ip_protocol                  = "tcp"
  from_port                    = each.value
  to_port                      = each.value
  referenced_security_group_id = aws_security_group.balancer.id
}

# pNFS clients read large files directly from the nodes, which have IPv4 addresses.
resource "aws_vpc_security_group_ingress_rule" "direct_reads" {
  for_each          = toset([for cidr in var.client_cidrs : cidr if var.direct_reads && !local.is_ipv6[cidr]])
  security_group_id = aws_security_group.node.id
  description       = "pNFS reads from clients"
  ip_protocol       = "tcp"
  from_port         = 2049
  to_port           = 2049
  cidr_ipv4         = each.value
}

resource "aws_vpc_security_group_ingress_rule" "nodes" {
  for_each                     = local.between_nodes
  security_group_id            = aws_security_group.node.id
  description                  = "From other nodes: ${each.key}"
  ip_protocol                  = "tcp"
  from_port                    = each.value
  to_port                      = each.value
  referenced_security_group_id = aws_security_group.node.id
}

resource "aws_vpc_security_group_ingress_rule" "monitoring" {
  for_each          = toset(var.monitoring_cidrs)
  security_group_id = aws_security_group.node.id
  description       = "Metrics"
  ip_protocol       = "tcp"
  from_port         = 9049
  to_port           = 9049
  cidr_ipv4         = local.is_ipv6[each.value] ? null : each.value
  cidr_ipv6         = local.is_ipv6[each.value] ? each.value : null
}

resource "aws_vpc_security_group_egress_rule" "nodes" {
  for_each                     = local.between_nodes
  security_group_id            = aws_security_group.node.id
  description                  = "To other nodes: ${each.key}"
  ip_protocol                  = "tcp"
  from_port                    = each.value
  to_port                      = each.value
  referenced_security_group_id = aws_security_group.node.id
}

resource "aws_vpc_security_group_egress_rule" "sources" {
  for_each          = local.to_sources
  security_group_id = aws_security_group.node.id
  description       = "To sources"
  ip_protocol       = "tcp"
  from_port         = each.value.port
  to_port           = each.value.port
  cidr_ipv4         = local.is_ipv6[each.value.cidr] ? null : each.value.cidr
  cidr_ipv6         = local.is_ipv6[each.value.cidr] ? each.value.cidr : null
}

# A VPC may use its own DNS servers, at any address. Amazon's resolver also resolves any name, so this rule opens no new
# path for data to leave.
resource "aws_vpc_security_group_egress_rule" "dns" {
  for_each          = toset(["udp", "tcp"])
  security_group_id = aws_security_group.node.id
  description       = "DNS (${each.key})"
  ip_protocol       = each.key
  from_port         = 53
  to_port           = 53
  cidr_ipv4         = "0.0.0.0/0"
}

# Auto Scaling, Elastic Load Balancing, SSM and CloudWatch have no fixed addresses.
resource "aws_vpc_security_group_egress_rule" "aws" {
  security_group_id = aws_security_group.node.id
  description       = "To AWS"
  ip_protocol       = "tcp"
  from_port         = local.proxy_port
  to_port           = local.proxy_port
  cidr_ipv4         = "0.0.0.0/0"
}
