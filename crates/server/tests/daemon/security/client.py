"""Sends the requests on stdin with `requests` or `grpc`, and prints the outcome of each. See real_clients.rs."""

import pathlib
import sys
from concurrent.futures import ThreadPoolExecutor

NONE = "-"


def authorization(token):
    return {} if token == NONE else {"authorization": f"Bearer {token}"}


def over_http(certificate, token, address, method, path, passed_on):
    import requests

    headers = authorization(token) | ({} if passed_on == NONE else {"Larder-Passed-On": passed_on})
    files = None if certificate == NONE else (f"{certificate}.pem", f"{certificate}-key.pem")
    with requests.Session() as session:
        session.trust_env = False
        try:
            response = session.request(method, f"https://{address}{path}", headers=headers, cert=files, verify="ca.pem")
        except requests.ConnectionError:
            return "refused"
    return response.status_code


def over_grpc(certificate, token, address, method, message):
    import grpc

    names = ["ca.pem"] + ([] if certificate == NONE else [f"{certificate}-key.pem", f"{certificate}.pem"])
    credentials = grpc.ssl_channel_credentials(*(pathlib.Path(name).read_bytes() for name in names))
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
    messages = [] if message == NONE else [bytes.fromhex(message)]
    with grpc.secure_channel(address, credentials, options) as channel:
        try:
            list(channel.stream_stream(method)(iter(messages), metadata=list(authorization(token).items())))
        except grpc.RpcError as error:
            return "refused" if error.code() == grpc.StatusCode.UNAVAILABLE else error.code().name
    return "OK"


send = {"requests": over_http, "grpc": over_grpc}[sys.argv[1]]
with ThreadPoolExecutor(16) as pool:
    for outcome in pool.map(lambda line: send(*line.split()), sys.stdin.readlines()):
        print(outcome)
