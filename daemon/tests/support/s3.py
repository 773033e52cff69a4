"""Serves S3 with an empty bucket "backups" on a free port of 127.0.0.1, or of the address that is given, and refuses every request that is not signed well.

Prints one line of JSON when it is ready, and for each "list" on standard input the objects; ends with its input.
The commands "delete KEY", "truncate KEY" and "flip KEY" damage an object. Between "fill" and "free", the bucket refuses writes.
After "hide", the bucket answers 403 for a missing object, as Ceph does if the keys may list only a prefix.
"renew FILE" replaces the keys, and writes the new ones into that file.
"""

import json
import logging
import sys
import urllib.request
from pathlib import Path

import boto3
from moto.core import DEFAULT_ACCOUNT_ID
from moto.iam.models import iam_backends
from moto.s3.exceptions import AccessForbidden, S3ClientError
from moto.s3.models import S3Backend
from moto.server import ThreadedMotoServer

ANYTHING = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}

logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = ThreadedMotoServer(ip_address=(sys.argv + ["127.0.0.1"])[1], port=0, verbose=False)
server.start()
host, port = server.get_host_and_port()
endpoint = f"http://{host}:{port}"


def client(service, key="setup", secret="setup"):
    return boto3.client(service, endpoint_url=endpoint, region_name="us-east-1", aws_access_key_id=key, aws_secret_access_key=secret)


def refuse_write(*_args, **_options):
    raise S3ClientError("QuotaExceeded", "The bucket is full.")


def head_unless_missing(backend, *args, **options):
    found = backend.get_object(*args, **options)
    if found is None:
        raise AccessForbidden("Access Denied")
    return found


PUT_OBJECT = {"fill": refuse_write, "free": S3Backend.put_object}

client("s3").create_bucket(Bucket="backups")
iam = client("iam")
iam.create_user(UserName="konsul")
key = iam.create_access_key(UserName="konsul")["AccessKey"]
policy = json.dumps({"Version": "2012-10-17", "Statement": [ANYTHING]})
iam.put_user_policy(UserName="konsul", PolicyName="s3", PolicyDocument=policy)

# From here on, signatures are checked: zero more requests are accepted without one.
plain = {"Content-Type": "text/plain"}
request = urllib.request.Request(f"{endpoint}/moto-api/reset-auth", data=b"0", headers=plain, method="POST")
urllib.request.urlopen(request).read()

keys = key["AccessKeyId"], key["SecretAccessKey"]
print(json.dumps({"endpoint": endpoint, "access_key_id": keys[0], "secret_access_key": keys[1]}), flush=True)

s3 = client("s3", *keys)
for line in sys.stdin:
    if line.strip() == "list":
        objects = s3.list_objects_v2(Bucket="backups").get("Contents", [])
        print(json.dumps({thing["Key"]: thing["Size"] for thing in objects}), flush=True)
    elif line.strip() in PUT_OBJECT:
        S3Backend.put_object = PUT_OBJECT[line.strip()]
        print("done", flush=True)
    elif line.strip() == "hide":
        S3Backend.head_object = head_unless_missing
        print("done", flush=True)
    elif line.startswith("renew "):
        users = iam_backends[DEFAULT_ACCOUNT_ID]["aws"]
        users.delete_access_key(keys[0], "konsul")
        renewed = users.create_access_key("konsul")
        keys = renewed.access_key_id, renewed.secret_access_key
        s3 = client("s3", *keys)
        Path(line.split()[1]).write_text(f"[default]\naws_access_key_id = {keys[0]}\naws_secret_access_key = {keys[1]}\n")
    elif line.strip():
        damage, name = line.split()
        if damage == "delete":
            s3.delete_object(Bucket="backups", Key=name)
        else:
            body = s3.get_object(Bucket="backups", Key=name)["Body"].read()
            end = {"truncate": b"", "flip": bytes([body[-1] ^ 1])}[damage]
            s3.put_object(Bucket="backups", Key=name, Body=body[:-1] + end)
        print("done", flush=True)
server.stop()
