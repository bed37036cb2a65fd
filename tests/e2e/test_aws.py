#!/usr/bin/env python3
"""Tests `retry_join` with `provider=aws` against moto, which checks each signature and permission. Takes a minute.

Usage: aws [--install]

moto stands in for EC2, IAM and STS, and this program for the metadata services. All of them listen on loopback.
"""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import Request, urlopen

from machines import scratch
from support import HERALD, ROOT, becomes, eventually, install, isolate, run

VERSION = "5.2.7"
VENV = ROOT / f"target/peers/moto-{VERSION}"
MOTO, METADATA, REGION = "http://127.0.0.1:5000", "http://127.0.0.1:5001", "eu-west-1"
SERVER, OTHER_TAG, STOPPED, LATE = "10.0.0.11", "10.0.0.12", "10.0.0.13", "10.0.0.14"
ENTRY = 'provider=aws tag_key=role tag_value="herald server"'


def install_moto():
    if not (VENV / "bin/moto_server").exists():
        install("python3-venv")
        run(sys.executable, "-m", "venv", VENV)
        run(VENV / "bin/pip", "install", f"moto[server]=={VERSION}", timeout=1200)


class Metadata(BaseHTTPRequestHandler):
    """The metadata service of an instance that requires tokens, and the credentials endpoint of a container."""

    def do_PUT(self):
        is_valid = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
        self.respond("instance-token" if is_valid else None)

    def do_GET(self):
        credentials = json.dumps({**role, "Token": role["SessionToken"]}, default=str)
        pages = {}
        if self.headers["X-aws-ec2-metadata-token"] == "instance-token":
            pages["/latest/dynamic/instance-identity/document"] = json.dumps({"region": REGION})
            pages["/latest/meta-data/iam/security-credentials/"] = "joiner"
            pages["/latest/meta-data/iam/security-credentials/joiner"] = credentials
        if self.headers["Authorization"] == "container-token":
            pages["/container"] = credentials
        self.respond(pages.get(self.path))

    def respond(self, body):
        self.send_response(200 if body else 401)
        self.end_headers()
        self.wfile.write((body or "").encode())

    def log_message(self, *_):
        pass


def client(service, key="unchecked", secret="unchecked"):
    return boto3.client(service, REGION, endpoint_url=MOTO, aws_access_key_id=key, aws_secret_access_key=secret)


def create_accounts():
    """Returns the key of a user who may use EC2 and the credentials of a role that may list instances."""

    def policy(**statement):
        return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})

    iam = client("iam")
    iam.create_user(UserName="operator")
    iam.put_user_policy(UserName="operator", PolicyName="ec2", PolicyDocument=policy(Action="ec2:*", Resource="*"))
    trust = policy(Action="sts:AssumeRole", Principal={"AWS": "*"})
    arn = iam.create_role(RoleName="joiner", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    listing = policy(Action="ec2:DescribeInstances", Resource="*")
    iam.put_role_policy(RoleName="joiner", PolicyName="list", PolicyDocument=listing)
    assumed = client("sts").assume_role(RoleArn=arn, RoleSessionName="agent")
    return iam.create_access_key(UserName="operator")["AccessKey"], assumed["Credentials"]


def launch(ip, tag):
    tags = [{"ResourceType": "instance", "Tags": [{"Key": "role", "Value": tag}]}]
    options = {"SubnetId": subnet, "PrivateIpAddress": ip, "TagSpecifications": tags}
    return ec2.run_instances(ImageId="ami-12c6146b", MinCount=1, MaxCount=1, **options)["Instances"][0]["InstanceId"]


def start(name, ip, *flags, **environment):
    run("ip", "address", "add", ip, "dev", "lo")
    flags = f"-node={name}", f"-bind={ip}", f"-client={ip}", f"-data-dir={work / name}", "-log-level=debug", *flags
    environment = {"PATH": f"{work}:{os.environ['PATH']}", "AWS_EC2_METADATA_SERVICE_ENDPOINT": METADATA, **environment}
    with open(work / f"{name}.log", "w") as output:
        command = [HERALD, "agent", "-retry-interval=1s", *flags]
        subprocess.Popen(command, env=environment, stdout=output, stderr=subprocess.STDOUT)


def log(name):
    return (work / f"{name}.log").read_text()


def members(ip, query=""):
    return {member["Name"] for member in json.load(urlopen(f"http://{ip}:8500/v1/agent/members{query}"))}


def each_source_of_credentials():
    key, secret = user["AccessKeyId"], user["SecretAccessKey"]
    arguments = f'region={REGION} endpoint={MOTO} access_key_id={key} secret_access_key="{secret}"'
    start("arguments", "10.0.1.1", f"-retry-join={arguments} {ENTRY}")
    keys = {"AWS_ACCESS_KEY_ID": role["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": role["SecretAccessKey"]}
    keys["AWS_SESSION_TOKEN"] = role["SessionToken"]
    isolated = {"AWS_REGION": REGION, "AWS_ENDPOINT_URL_EC2": MOTO, "AWS_EC2_METADATA_DISABLED": "true"}
    start("environment", "10.0.1.2", f"-retry-join={ENTRY}", **keys, **isolated)
    container = {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{METADATA}/container"}
    container["AWS_CONTAINER_AUTHORIZATION_TOKEN"] = "container-token"
    start("container", "10.0.1.3", f"-retry-join={ENTRY}", **container, **isolated)
    start("instance", "10.0.1.4", f"-retry-join={ENTRY}", AWS_ENDPOINT_URL=MOTO)
    becomes({"server", "arguments", "environment", "container", "instance"}, lambda: members(SERVER))
    eventually("only the running server is found", lambda: f'provider=aws finds ["{SERVER}"]' in log("instance"))
    assert secret not in urlopen("http://10.0.1.1:8500/v1/agent/self").read().decode()
    print("agents join with credentials from the arguments, the environment, a container's and an instance's role")


def wrong_secret():
    arguments = f"access_key_id={user['AccessKeyId']} secret_access_key=not-the-secret"
    start("refused", "10.0.1.5", f"-retry-join={ENTRY} {arguments}", AWS_ENDPOINT_URL=MOTO)
    eventually("the refusal is logged", lambda: "ec2:DescribeInstances fails with 40" in log("refused"))
    assert members("10.0.1.5") == {"refused"}
    print("a wrong secret is refused")


def instance_that_starts_later():
    entry = "-retry-join-wan=provider=aws tag_key=role tag_value=late"
    start("early", "10.0.1.6", "-server", "-bootstrap", "-datacenter=dc2", "-retry-interval-wan=1s", entry, AWS_ENDPOINT_URL=MOTO)
    eventually("nothing is found", lambda: "there is no address to join" in log("early"))
    launch(LATE, "late")
    start("late", LATE, "-server", "-bootstrap", "-datacenter=dc3")
    becomes({"early.dc2", "late.dc3"}, lambda: members(LATE, "?wan=1"))
    print("retry_join_wan finds an instance that starts later")


def other_provider():
    entry = 'provider=other tag="a b"'
    start("other", "10.0.1.7", f"-retry-join={entry}")
    eventually("discover is missed", lambda: "from provider=other: only EC2 is built in" in log("other"))
    (work / "discover").write_text(f"""#!/bin/sh\n[ "$*" = 'addrs {entry}' ] && echo {SERVER}\n""")
    (work / "discover").chmod(0o755)
    eventually("the agent joins", lambda: "other" in members(SERVER))
    print("another provider runs discover, once that is installed")


isolate(install_moto)
sys.path[:0] = map(str, VENV.glob("lib/python*/site-packages"))
import boto3

work = scratch()
subprocess.Popen([VENV / "bin/moto_server", "-p", "5000"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
eventually("moto starts", lambda: urlopen(f"{MOTO}/moto-api/").read(), 120)
user, role = create_accounts()
# From here on, moto checks every request.
urlopen(Request(f"{MOTO}/moto-api/reset-auth", b"0", {"Content-Type": "text/plain"}))
threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 5001), Metadata).serve_forever, daemon=True).start()

ec2 = client("ec2", user["AccessKeyId"], user["SecretAccessKey"])
vpc = ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="10.0.0.0/24")["Subnet"]["SubnetId"]
launch(SERVER, "herald server")
launch(OTHER_TAG, "web")
ec2.stop_instances(InstanceIds=[launch(STOPPED, "herald server")])
start("server", SERVER, "-server", "-bootstrap")

try:
    each_source_of_credentials()
    wrong_secret()
    instance_that_starts_later()
    other_provider()
except AssertionError:
    for path in work.glob("*.log"):
        print(f"--- {path.name}", *path.read_text().splitlines()[-10:], sep="\n")
    raise
logs = "".join(path.read_text() for path in work.glob("*.log"))
for secret in user["SecretAccessKey"], role["SecretAccessKey"], role["SessionToken"], "not-the-secret":
    assert secret not in logs
print("no log has a secret")
