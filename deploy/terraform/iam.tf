# A node may describe its own group and instances, complete its hooks, report broken instances, read its secrets or create
# missing ones, and publish metrics.
# It also accepts Session Manager logins. AmazonSSMManagedInstanceCore is too broad for that, because it allows reading
# every parameter in the account.

locals {
  arn_prefix = "arn:${data.aws_partition.current.partition}"
  arn_suffix = "${data.aws_region.current.region}:${data.aws_caller_identity.current.account_id}"

  creates_role = var.instance_profile_arn == null

  base_policy = templatefile("${path.module}/node-policy.json", {
    # The group's id is not known before it exists, and the group needs the role.
    group_arn   = "${local.arn_prefix}:autoscaling:${local.arn_suffix}:autoScalingGroup:*:autoScalingGroupName/${var.name}"
    secrets_arn = "${local.arn_prefix}:ssm:${local.arn_suffix}:parameter/forebay/${var.name}"
  })
  # The launch template tags the nodes' interfaces. IAM has no condition key for the address.
  floating_policy = templatefile("${path.module}/floating-policy.json", {
    interfaces_arn = "${local.arn_prefix}:ec2:${local.arn_suffix}:network-interface/*"
    # A shared VPC belongs to another account.
    vpc_arn = "${local.arn_prefix}:ec2:${data.aws_region.current.region}:*:vpc/${var.vpc_id}"
    cluster = var.name
  })

  statements = concat(
    [for statement in jsondecode(local.base_policy).Statement : merge(statement, {
      Action = [for action in flatten([statement.Action]) : action if !(local.is_floating && startswith(action, "elasticloadbalancing:"))]
    })],
    [for statement in jsondecode(local.floating_policy).Statement : statement if local.is_floating],
    local.has_logs ? [{
      Sid      = "SendLogs"
      Effect   = "Allow"
      Action   = ["logs:CreateLogStream", "logs:PutLogEvents"]
      Resource = "${local.arn_prefix}:logs:${local.arn_suffix}:log-group:${local.log_group}:log-stream:*"
    }] : [],
  )
  node_policy = local.is_floating || local.has_logs ? jsonencode({ Version = "2012-10-17", Statement = local.statements }) : local.base_policy
}

data "aws_iam_policy_document" "instances" {
  statement {
    actions = ["sts:AssumeRole"]

    principals {
      type        = "Service"
      identifiers = ["ec2.amazonaws.com"]
    }
  }
}

data "aws_iam_policy_document" "key" {
  count = var.kms_key_arn == null || !local.creates_role ? 0 : 1

  statement {
    sid       = "SecretsUnderOwnKey"
    actions   = ["kms:Decrypt", "kms:Encrypt"]
    resources = [var.kms_key_arn]

    condition {
      test     = "StringEquals"
      variable = "kms:ViaService"
      values   = ["ssm.${data.aws_region.current.region}.amazonaws.com"]
    }
  }
}

resource "aws_iam_role" "node" {
  count              = local.creates_role ? 1 : 0
  name               = "${var.name}-${data.aws_region.current.region}-node"
  description        = "Forebay nodes of ${var.name}"
  assume_role_policy = data.aws_iam_policy_document.instances.json
  tags               = local.tags
}

resource "aws_iam_role_policy" "node" {
  count  = local.creates_role ? 1 : 0
  name   = "node"
  role   = aws_iam_role.node[0].id
  policy = local.node_policy
}

resource "aws_iam_role_policy" "key" {
  count  = length(data.aws_iam_policy_document.key)
  name   = "key"
  role   = aws_iam_role.node[0].id
  policy = data.aws_iam_policy_document.key[0].json
}

resource "aws_iam_instance_profile" "node" {
  count = local.creates_role ? 1 : 0
  name  = aws_iam_role.node[0].name
  role  = aws_iam_role.node[0].name
  tags  = local.tags
}
