# NFSv3 locks. Nodes call a client's lock manager to grant a blocked lock and to renew its lease, and its status monitor
# to make it reclaim after a restore. They find both through the client's port mapper.

locals {
  # Nodes have only IPv4 addresses.
  ipv4_clients = toset([for cidr in var.client_cidrs : cidr if !local.is_ipv6[cidr]])

  # A security group has at most 60 outbound IPv4 rules by default. DNS takes two, and AWS one. With floating addresses,
  # the tickle ACKs need a rule for each block anyway.
  spare_egress_rules = 60 - 3 - length(local.between_nodes) - length([for rule in local.to_sources : rule if !local.is_ipv6[rule.cidr]])
  lock_rules_fit     = local.is_floating || length(local.ipv4_clients) <= local.spare_egress_rules
  has_lock_callbacks = coalesce(var.lock_callbacks, local.has_port_mapper && local.lock_rules_fit)

  # A client reclaims its locks only if the notification names the server that it has mounted. Nodes know their floating
  # addresses. The list ignores port_mapper and lock_callbacks, so that changing those replaces no node.
  mount_names = local.is_floating ? [] : compact(concat([local.balancer_placeholder, var.dns_name], var.balancer_addresses))

  # The load balancer's name is unknown until it exists. The placeholder is longer, so a plan can check the user data's size.
  balancer_name        = join("", aws_lb.nfs[*].dns_name)
  balancer_placeholder = format("BALANCER%092d", 0)
}

check "lock_callbacks" {
  assert {
    condition     = !local.creates_rules || !local.has_port_mapper || local.lock_rules_fit || var.lock_callbacks != null
    error_message = "Nodes cannot reach NFSv3 clients, which may then lose their locks: client_cidrs needs ${length(local.ipv4_clients)} outbound rules, and the nodes' security group has room for ${local.spare_egress_rules}. Merge blocks, raise the quota and set lock_callbacks = true, or set it to false to confirm."
  }
}
