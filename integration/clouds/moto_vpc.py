"""Serves moto's EC2 on loopback with one VPC, for tests/drivers/moto.rs.

Prints one line of JSON that describes the VPC. Then answers each line of input with what boto3 sees there.
"""

import json
import logging
import sys

import boto3  # type: ignore[import-not-found]
from moto.server import ThreadedMotoServer  # type: ignore[import-not-found]

logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
url = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
ec2 = boto3.client(
    "ec2", endpoint_url=url, region_name="eu-west-1", aws_access_key_id="test", aws_secret_access_key="test"
)
vpc = ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
nodes, pods = (
    ec2.create_subnet(VpcId=vpc, CidrBlock=cidr, AvailabilityZone="eu-west-1a")["Subnet"]["SubnetId"]
    for cidr in ("10.0.0.0/24", "10.0.128.0/17")
)
tables = [ec2.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"] for _ in range(2)]
# moto accepts prefixes but does not keep them, so the instances are of a type that takes none.
started = ec2.run_instances(ImageId="ami-12345678", MinCount=2, MaxCount=2, SubnetId=nodes, InstanceType="c4.xlarge")
instances = [instance["InstanceId"] for instance in started["Instances"]]
print(json.dumps({"url": url, "subnet": pods, "tables": tables, "instances": instances}), flush=True)

for _ in sys.stdin:
    enis = ec2.describe_network_interfaces()["NetworkInterfaces"]
    instance_of = {eni["NetworkInterfaceId"]: eni.get("Attachment", {}).get("InstanceId") for eni in enis}
    seen = {
        "enis": len(enis),
        "forwarding": sum(not eni["SourceDestCheck"] for eni in enis),
        "addresses": {
            address["PrivateIpAddress"]: instance_of[eni["NetworkInterfaceId"]]
            for eni in enis
            for address in eni["PrivateIpAddresses"]
            if not address["Primary"]
        },
        "routes": [
            [route["DestinationCidrBlock"], instance_of[route["NetworkInterfaceId"]]]
            for table in ec2.describe_route_tables(RouteTableIds=tables)["RouteTables"]
            for route in table["Routes"]
            if "NetworkInterfaceId" in route
        ],
    }
    print(json.dumps(seen), flush=True)
server.stop()
