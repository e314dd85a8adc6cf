"""Public cloud support through Apache Libcloud.

Instance metadata works with any libcloud driver. Load balancers (`elb`) and volumes (`ebs`) are only
available on Amazon EC2. Start with `provider`, which combines these parts.
"""

from edgekube.server.cloud.libcloud.provider import open_cloud

__all__ = ["open_cloud"]
