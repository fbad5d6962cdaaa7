"""The dashboard in Chromium over TLS, with a node's password and below nginx's path: `tox -e browser`."""

import json
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
import trustme
from playwright.sync_api import expect
from real_nodes.browser import open_browser
from real_nodes.keyed_cluster import KeyedCluster, command
from waiting import until

from rewind_node.tools.local.demo import free_port_base

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server {{
        listen 127.0.0.1:{port} ssl; ssl_certificate http.pem; ssl_certificate_key http.pem;
        auth_basic ops; auth_basic_user_file passwords;
        location /ops/rewind/ {{ proxy_pass http://{node}/; proxy_set_header Host ops.example.com; }}
    }}
}}
"""


@pytest.fixture(scope="module")
def browser():
    with open_browser() as browser:
        yield browser


@pytest.fixture
def certificate(tmp_path):
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path := tmp_path / "http.pem")
    path.chmod(0o600)
    return path


def fill(cluster):
    """Append an event, and return a token for the status alone and one that may read."""
    with ThreadPoolExecutor(1) as thread:  # Playwright runs an event loop in this one.
        return thread.submit(_fill, cluster).result()


def _fill(cluster):
    until(lambda: command("--servers", cluster.servers, "--credentials", cluster.key, "status", "--wait").code == 0)
    cluster.admin("append", "order-1", "--type", "Placed", "--data", '{"cents":990}')
    added = [cluster.admin("--json", "token", "add", *words) for words in (["status"], ["reader", "--read", "default"])]
    return [json.loads(each)["token"] for each in added]


@contextmanager
def tab(browser, address, password):
    """Sign in once, and open a page, which must ask for nothing outside its address."""
    with browser.new_context(ignore_https_errors=True) as window:
        page, faults = window.new_page(), []
        # Playwright's own credentials would answer every further prompt, and so hide that there is one.
        until(lambda: page.goto(address.replace("://", f"://any:{password}@") + "api/throughput").ok)
        page.on("request", lambda request: request.url.startswith(address) or faults.append(request.url))
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.goto(address)
        yield page
    assert faults == []


def assert_usable(page, reader, first_refusal):
    expect(page.locator("#health")).to_have_text("All is well")
    page.click("#to-events")
    expect(page.locator("#refusal")).to_contain_text(first_refusal)
    page.fill("#token", "wrong")
    page.press("#token", "Enter")
    expect(page.locator("#refusal")).to_contain_text("does not know the token")
    page.fill("#token", reader)
    page.press("#token", "Enter")
    page.click("summary b")
    expect(page.locator("pre")).to_have_text('{ "cents": 990 }')
    page.click("#to-contexts")
    expect(page.locator("#stored [data-column=positions]")).to_have_text("1")
    page.click("#to-cluster")
    expect(page.locator(".node")).to_have_count(1)


def test_a_node_with_tls_takes_a_token_as_the_password_and_a_better_one_on_the_page(tmp_path, certificate, browser):
    with KeyedCluster(tmp_path, nodes=1) as cluster:
        address = cluster.nodes[0].http_address
        beyond_loopback = "--http-listen", address.replace("127.0.0.1", "0.0.0.0"), "--http-advertise", address  # noqa: S104
        cluster.more = [
            *cluster.more,
            *beyond_loopback,
            "--http-cert",
            str(certificate),
            "--http-key",
            str(certificate),
        ]
        cluster.start()
        password, reader = fill(cluster)

        with tab(browser, f"https://{address}/", password) as page:
            assert_usable(page, reader, "this token may read no context")
            expect(page.locator(".node a")).to_have_attribute("href", f"https://{address}/")


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.mark.usefixtures("certificate")
def test_a_proxy_ends_tls_asks_for_its_own_password_and_serves_the_page_below_a_path(tmp_path, browser):
    with KeyedCluster(tmp_path, nodes=1) as cluster, ExitStack() as stack:
        _, reader = fill(cluster.serve())
        port = free_port_base(1)
        (tmp_path / "nginx.conf").write_text(NGINX.format(port=port, node=cluster.nodes[0].http_address))
        (tmp_path / "passwords").write_text("any:{PLAIN}secret\n")
        nginx = [shutil.which("nginx") or "/usr/sbin/nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]
        stack.callback(stack.enter_context(subprocess.Popen(nginx)).kill)
        until(lambda: is_listening(port))

        with tab(browser, f"https://127.0.0.1:{port}/ops/rewind/", "secret") as page:
            assert_usable(page, reader, "this request needs a token")
            expect(page.locator(".node a[href]")).to_have_count(0)
