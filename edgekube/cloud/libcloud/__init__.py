"""Public clouds through apache-libcloud: instances of any of its drivers; on EC2 also load balancers and volumes."""

from edgekube.cloud.libcloud.provider import open_cloud

__all__ = ["open_cloud"]
