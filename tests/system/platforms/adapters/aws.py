"""Runs moto's server as a fake AWS.

The tests inspect it with boto3, which shares no code with the libcloud provider that they test.
"""

import contextlib

REGION = "eu-west-1"
ZONE = "eu-west-1b"


class Aws:
    def __init__(self, port, folder):
        import boto3  # noqa: PLC0415 - only this suite installs it

        self.endpoint = f"http://127.0.0.1:{port}"
        self.credentials = folder / "aws.json"
        self.credentials.write_text('{"key": "AKIATEST", "secret": "test"}')
        self.url = f"libcloud://ec2?region={REGION}&credentials={self.credentials}&endpoint={self.endpoint}"
        session = boto3.Session("AKIATEST", "test", region_name=REGION)
        self.ec2, self.elb = (session.client(name, endpoint_url=self.endpoint) for name in ("ec2", "elb"))
        self._vpc = self.ec2.create_vpc(CidrBlock="10.50.0.0/16")["Vpc"]["VpcId"]
        self._subnet = self.ec2.create_subnet(
            VpcId=self._vpc, CidrBlock="10.50.0.0/24", AvailabilityZone=ZONE
        )["Subnet"]["SubnetId"]
        self.ec2.modify_subnet_attribute(SubnetId=self._subnet, MapPublicIpOnLaunch={"Value": True})

    def launch(self, name, address):
        return self.ec2.run_instances(
            ImageId="ami-12c6146b",
            MinCount=1,
            MaxCount=1,
            InstanceType="t4g.small",
            SubnetId=self._subnet,
            PrivateIpAddress=address,
            TagSpecifications=[{"ResourceType": "instance", "Tags": [{"Key": "Name", "Value": name}]}],
        )["Instances"][0]

    def balancers(self):
        return self.elb.describe_load_balancers()["LoadBalancerDescriptions"]


def with_ec2_xml_namespace(app):
    """Wrap moto's WSGI app so that its responses use the same XML namespace as real EC2.

    EC2's namespace ends in a slash. libcloud requires that slash, and moto omits it.
    """
    from werkzeug import Response  # noqa: PLC0415 - only this suite installs it

    def patched_app(environ, start_response):
        response = Response.from_app(app, environ, buffered=True)
        response.set_data(response.get_data().replace(b'/doc/2016-11-15"', b'/doc/2016-11-15/"'))
        return response(environ, start_response)

    return patched_app


@contextlib.contextmanager
def running_aws(folder, port=0):
    """Run a fake AWS on the loopback address of the calling thread's network namespace."""
    from moto.moto_api._internal.models import moto_api_backend  # noqa: PLC0415 - only this suite installs it
    from moto.server import ThreadedMotoServer  # noqa: PLC0415 - only this suite installs it

    server = ThreadedMotoServer("127.0.0.1", port, verbose=False)
    server.start()
    server._server.app = with_ec2_xml_namespace(server._server.app)
    try:
        yield Aws(server.get_host_and_port()[1], folder)
    finally:
        server.stop()
        moto_api_backend.reset()
