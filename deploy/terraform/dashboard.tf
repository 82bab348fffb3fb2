# A CloudWatch overview of the fleet. Per-node metrics are in Prometheus (deploy/dashboards).

locals {
  # Title, unit's label, and metrics as [name, statistic].
  panels = [
    { title = "Network throughput", label = "bytes/s", metrics = [["Throughput", "Sum"]] },
    {
      title   = "Throughput per node, with the scaling target"
      label   = "bytes/s"
      metrics = [["Throughput", "Average"], ["Throughput", "Maximum"]]
      target  = var.target_throughput
    },
    {
      title   = "Connections per node, with the scaling target"
      label   = "connections"
      metrics = [["Connections", "Average"], ["Connections", "Maximum"]]
      target  = var.target_connections
    },
    { title = "Cache hit ratio", label = "%", metrics = [["HitRatio", "Average"], ["HitRatio", "Minimum"]], target = var.alarm_hit_ratio },
    { title = "Lowest rate of change of a source budget", label = "bytes/s", metrics = [["BudgetSlope", "Minimum"]], target = 0 },
    {
      title   = "Cluster members and quorum (1: present)"
      label   = ""
      metrics = [["Nodes", "Maximum"], ["HasQuorum", "Minimum"]]
      target  = local.min_size
    },
  ]
}

resource "aws_cloudwatch_dashboard" "fleet" {
  dashboard_name = "forebay-${var.name}"
  dashboard_body = jsonencode({
    widgets = [for index, panel in local.panels : {
      type   = "metric"
      x      = index % 2 * 12
      y      = floor(index / 2) * 6
      width  = 12
      height = 6
      properties = {
        title  = panel.title
        region = data.aws_region.current.region
        period = 60
        metrics = [for metric in panel.metrics :
          ["Forebay", metric[0], "Cluster", var.name, { stat = metric[1], label = "${metric[0]}, ${lower(metric[1])}" }]
        ]
        yAxis       = { left = { label = panel.label, showUnits = false } }
        annotations = { horizontal = can(panel.target) ? [{ value = panel.target }] : [] }
      }
    }]
  })
}
