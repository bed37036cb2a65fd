"""Tests `retry_join` with `provider=aws` against moto, which checks each signature and permission.

moto stands in for EC2, IAM and STS, and the test for the metadata services. All of them listen on loopback.
"""

import json
import os
import sys
from pathlib import Path

import boto3
import pytest

from support import PEERS, WORK, Agent, becomes, eventually, http, needs, run, start

VERSION = "5.2.7"
VENV = PEERS / f"moto-{VERSION}"
MOTO = "http://127.0.0.1:5000"
METADATA = "http://127.0.0.1:5001"
REGION = "eu-west-1"
SERVER = "10.0.0.11"
ENTRY = 'provider=aws tag_key=role tag_value="herald server"'
WRONG_SECRET = "not-the-secret"


def install_moto():
    if not (VENV / "bin/moto_server").exists():
        run(sys.executable, "-m", "venv", VENV)
        run(VENV / "bin/pip", "install", f"moto[server]=={VERSION}", timeout=1200)


pytestmark = [pytest.mark.shared_sandbox, needs(install_moto)]


def client(service, key="unchecked", secret="unchecked"):
    return boto3.client(service, REGION, endpoint_url=MOTO, aws_access_key_id=key, aws_secret_access_key=secret)


def policy(**statement):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})


class Cloud:
    """moto, with the key of a `user` who may use EC2 and the credentials of a `role` that may list instances."""

    def __init__(self):
        start("moto", VENV / "bin/moto_server", "-p", "5000")
        eventually("moto starts", lambda: http.fetch(f"{MOTO}/moto-api/"), 120)
        iam = client("iam")
        iam.create_user(UserName="operator")
        iam.put_user_policy(UserName="operator", PolicyName="ec2", PolicyDocument=policy(Action="ec2:*", Resource="*"))
        trust = policy(Action="sts:AssumeRole", Principal={"AWS": "*"})
        arn = iam.create_role(RoleName="joiner", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
        listing = policy(Action="ec2:DescribeInstances", Resource="*")
        iam.put_role_policy(RoleName="joiner", PolicyName="list", PolicyDocument=listing)
        self.role = client("sts").assume_role(RoleArn=arn, RoleSessionName="agent")["Credentials"]
        self.user = iam.create_access_key(UserName="operator")["AccessKey"]
        # From here on, moto checks every request.
        assert http.request("POST", f"{MOTO}/moto-api/reset-auth", "0", {"Content-Type": "text/plain"}).status == 200
        http.Server("127.0.0.1", 5001, self.respond_with_metadata)
        self.ec2 = client("ec2", self.user["AccessKeyId"], self.user["SecretAccessKey"])
        vpc = self.ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
        self.subnet = self.ec2.create_subnet(VpcId=vpc, CidrBlock="10.0.0.0/24")["Subnet"]["SubnetId"]

    def respond_with_metadata(self, request):
        """The metadata service of an instance that requires tokens, and the credentials endpoint of a container."""
        credentials = json.dumps({**self.role, "Token": self.role["SessionToken"]}, default=str)
        pages = {}
        if request.command == "PUT":
            if "X-aws-ec2-metadata-token-ttl-seconds" in request.headers:
                pages["/latest/api/token"] = "instance-token"
        elif request.headers["X-aws-ec2-metadata-token"] == "instance-token":
            pages["/latest/dynamic/instance-identity/document"] = json.dumps({"region": REGION})
            pages["/latest/meta-data/iam/security-credentials/"] = "joiner"
            pages["/latest/meta-data/iam/security-credentials/joiner"] = credentials
        elif request.headers["Authorization"] == "container-token":
            pages["/container"] = credentials
        return (200, pages[request.path]) if request.path in pages else (401, "")

    def launch(self, address, tag):
        """Returns the ID of the new instance."""
        tags = [{"ResourceType": "instance", "Tags": [{"Key": "role", "Value": tag}]}]
        options = {"SubnetId": self.subnet, "PrivateIpAddress": address, "TagSpecifications": tags}
        launched = self.ec2.run_instances(ImageId="ami-12c6146b", MinCount=1, MaxCount=1, **options)
        return launched["Instances"][0]["InstanceId"]


@pytest.fixture(scope="module")
def cloud():
    """Has the server's instance, one with another tag, and one that is stopped."""
    started = Cloud()
    started.launch(SERVER, "herald server")
    started.launch("10.0.0.12", "web")
    started.ec2.stop_instances(InstanceIds=[started.launch("10.0.0.13", "herald server")])
    return started


@pytest.fixture(scope="module")
def server(cloud):
    return start_agent("server", SERVER, "-server", "-bootstrap")


@pytest.fixture(autouse=True)
def no_log_has_a_secret(cloud):
    yield
    secrets = cloud.user["SecretAccessKey"], cloud.role["SecretAccessKey"], cloud.role["SessionToken"], WRONG_SECRET
    for log in set(WORK.glob("*.log")) - {WORK / "moto.log"}:
        assert not [secret for secret in secrets if secret in log.read_text()], log


def start_agent(name, address, *flags, **variables):
    """Starts an agent whose environment has only `variables` and the address of the metadata service."""
    run("ip", "address", "add", address, "dev", "lo")
    environment = {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_SERVICE_ENDPOINT": METADATA, **variables}
    return Agent(name, address, "-log-level=debug", "-retry-interval=1s", *flags).start(env=environment)


def members(agent, query=""):
    return {member["Name"] for member in agent.get(f"agent/members{query}")}


def test_agents_join_with_credentials_from_each_source(cloud, server):
    secret = cloud.user["SecretAccessKey"]
    arguments = (
        f'region={REGION} endpoint={MOTO} access_key_id={cloud.user["AccessKeyId"]} secret_access_key="{secret}"'
    )
    with_arguments = start_agent("arguments", "10.0.1.1", f"-retry-join={arguments} {ENTRY}")
    isolated = {"AWS_REGION": REGION, "AWS_ENDPOINT_URL_EC2": MOTO, "AWS_EC2_METADATA_DISABLED": "true"}
    keys = {
        "AWS_ACCESS_KEY_ID": cloud.role["AccessKeyId"],
        "AWS_SECRET_ACCESS_KEY": cloud.role["SecretAccessKey"],
        "AWS_SESSION_TOKEN": cloud.role["SessionToken"],
    }
    start_agent("environment", "10.0.1.2", f"-retry-join={ENTRY}", **keys, **isolated)
    container = {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{METADATA}/container",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN": "container-token",
    }
    start_agent("container", "10.0.1.3", f"-retry-join={ENTRY}", **container, **isolated)
    with_role = start_agent("instance", "10.0.1.4", f"-retry-join={ENTRY}", AWS_ENDPOINT_URL=MOTO)
    becomes({"server", "arguments", "environment", "container", "instance"}, lambda: members(server))
    eventually("only the running server is found", lambda: f'provider=aws finds ["{SERVER}"]' in with_role.read_log())
    assert secret not in http.fetch(f"{with_arguments.url}/v1/agent/self")


def test_wrong_secret_is_refused(cloud, server):
    arguments = f"access_key_id={cloud.user['AccessKeyId']} secret_access_key={WRONG_SECRET}"
    agent = start_agent("refused", "10.0.1.5", f"-retry-join={ENTRY} {arguments}", AWS_ENDPOINT_URL=MOTO)
    eventually("the refusal is logged", lambda: "ec2:DescribeInstances fails with 40" in agent.read_log())
    assert members(agent) == {"refused"}


def test_retry_join_wan_finds_an_instance_that_starts_later(cloud):
    role = "-server", "-bootstrap"
    joining = "-retry-interval-wan=1s", "-retry-join-wan=provider=aws tag_key=role tag_value=late"
    early = start_agent("early", "10.0.1.6", *role, "-datacenter=dc2", *joining, AWS_ENDPOINT_URL=MOTO)
    eventually("nothing is found", lambda: "there is no address to join" in early.read_log())
    cloud.launch("10.0.0.14", "late")
    late = start_agent("late", "10.0.0.14", *role, "-datacenter=dc3")
    becomes({"early.dc2", "late.dc3"}, lambda: members(late, "?wan=1"))


def test_another_provider_runs_discover_once_that_is_installed(server):
    entry = 'provider=other tag="a b"'
    agent = start_agent("other", "10.0.1.7", f"-retry-join={entry}")
    eventually("discover is missed", lambda: "from provider=other: only EC2 is built in" in agent.read_log())
    discover = Path("/run/bin/discover")
    discover.write_text(f"""#!/bin/sh\n[ "$*" = 'addrs {entry}' ] && echo {SERVER}\n""")
    discover.chmod(0o755)
    eventually("the agent joins", lambda: "other" in members(server))
