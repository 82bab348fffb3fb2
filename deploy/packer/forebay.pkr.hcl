# The node image: Debian 12, the forebay binary, and the units that start a node at boot.

variable "region" {
  type        = string
  description = "AWS region in which to build the AMI, such as eu-west-1."
}

variable "architecture" {
  type        = string
  default     = "arm64"
  description = "arm64 (m6gd, im4gn, …) or x86_64 (m6id, i3en, …)."

  validation {
    condition     = contains(["arm64", "x86_64"], var.architecture)
    error_message = "The architecture must be arm64 or x86_64."
  }
}

variable "binary" {
  type        = string
  description = "Path of a forebay binary for that architecture, as built by make dist."
}

variable "subnet_id" {
  type        = string
  default     = ""
  description = "Subnet for the build instance, which must reach Debian's package repositories. Empty selects the default VPC."
}

source "amazon-ebs" "debian" {
  region        = var.region
  subnet_id     = var.subnet_id
  instance_type = var.architecture == "arm64" ? "t4g.small" : "t3.small"
  ssh_username  = "admin"
  ami_name      = "forebay-${var.architecture}-${formatdate("YYYYMMDD-hhmmss", timestamp())}"
  ena_support   = true
  encrypt_boot  = true

  source_ami_filter {
    # Debian's own account.
    owners      = ["136693071363"]
    most_recent = true

    filters = {
      name                = "debian-12-${var.architecture == "arm64" ? "arm64" : "amd64"}-*"
      virtualization-type = "hvm"
      root-device-type    = "ebs"
    }
  }

  tags = {
    Name = "forebay"
  }
}

build {
  sources = ["source.amazon-ebs.debian"]

  provisioner "shell" {
    inline = ["mkdir -p /tmp/forebay"]
  }

  provisioner "file" {
    sources     = ["${path.root}/../systemd", "${path.root}/../packer"]
    destination = "/tmp/forebay/"
  }

  provisioner "file" {
    source      = var.binary
    destination = "/tmp/forebay/packer/forebay"
  }

  provisioner "shell" {
    inline = ["cloud-init status --wait", "sudo AWS_REGION=${var.region} /tmp/forebay/packer/install.sh all", "rm -rf /tmp/forebay"]
  }
}
