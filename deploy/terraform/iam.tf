# A node may describe its own group, complete its hooks, read its secrets or create missing ones, and publish metrics.
# It also accepts Session Manager logins. AmazonSSMManagedInstanceCore is too broad for that, because it allows reading
# every parameter in the account.

locals {
  arn_prefix = "arn:${data.aws_partition.current.partition}"
  arn_suffix = "${data.aws_region.current.region}:${data.aws_caller_identity.current.account_id}"

  node_policy = templatefile("${path.module}/node-policy.json", {
    # The group's id is not known before it exists, and the group needs the role.
    group_arn   = "${local.arn_prefix}:autoscaling:${local.arn_suffix}:autoScalingGroup:*:autoScalingGroupName/${var.name}"
    secrets_arn = "${local.arn_prefix}:ssm:${local.arn_suffix}:parameter/forebay/${var.name}"
  })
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
  count = var.kms_key_arn == null ? 0 : 1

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
  name               = "${var.name}-${data.aws_region.current.region}-node"
  description        = "Forebay nodes of ${var.name}"
  assume_role_policy = data.aws_iam_policy_document.instances.json
  tags               = local.tags
}

resource "aws_iam_role_policy" "node" {
  name   = "node"
  role   = aws_iam_role.node.id
  policy = local.node_policy
}

resource "aws_iam_role_policy" "key" {
  count  = length(data.aws_iam_policy_document.key)
  name   = "key"
  role   = aws_iam_role.node.id
  policy = data.aws_iam_policy_document.key[0].json
}

resource "aws_iam_instance_profile" "node" {
  name = aws_iam_role.node.name
  role = aws_iam_role.node.name
  tags = local.tags
}
