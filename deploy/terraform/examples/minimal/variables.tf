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

variable "source_cidrs" {
  description = "CIDR blocks of the NFS server."
  type        = list(string)
}

variable "source_url" {
  description = "URL of the NFS server's export, such as nfs://filer.example.com/vol/tools."
  type        = string
}
