variable "region" {
  description = "AWS region, such as eu-west-1."
  type        = string
}

variable "ami_id" {
  description = "ID of an arm64 AMI built with deploy/packer."
  type        = string
}

variable "vpc_id" {
  description = "ID of the VPC."
  type        = string
}

variable "subnet_ids" {
  description = "Private subnets, one per Availability Zone."
  type        = list(string)
}

variable "client_cidrs" {
  description = "CIDR blocks of the clients."
  type        = list(string)
}

variable "filer_address" {
  description = "IPv4 address of the file server, such as 10.20.0.10."
  type        = string
}

variable "kms_key_arn" {
  description = "ARN of a customer managed KMS key, or null."
  type        = string
  default     = null
}

variable "alarm_actions" {
  description = "ARNs that alarms notify, such as SNS topics."
  type        = list(string)
  default     = []
}
