# Prometheus for a cluster with a key, whose nodes tell their metrics over TLS, to who has a token. Write your machines'
# names below and into the first command. Once, as root; copy the files that it makes to where they are used:
#
#     openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -keyout ~/http.key -out ~/http.crt -subj /CN=rewind \
#         -addext subjectAltName=DNS:a.example,DNS:b.example,DNS:c.example
#     export REWIND_SERVERS=a.example:7070 REWIND_CREDENTIALS=~/cluster.key
#     (umask 077; /opt/rewind/bin/rewind token add prometheus > ~/rewind.token)
#
# On each node that ../systemd has set up, one after the other:
#
#     install -o rewind -m 600 ~/http.crt ~/http.key /etc/rewind/
#     sed -i 's/^#http-/http-/' /etc/rewind/node.toml
#     systemctl restart rewind-node
#
# Where Debian's Prometheus runs, in this folder. If it has other work, too, add what stands below to its own file,
# and leave out the fourth command:
#
#     install -o prometheus -m 600 ~/rewind.token /etc/prometheus/rewind.token
#     install -m 644 ~/http.crt /etc/prometheus/rewind.crt
#     install -m 644 alerts.yml /etc/prometheus/rewind-alerts.yml
#     install -m 644 --backup prometheus.yml /etc/prometheus/prometheus.yml
#     promtool check config /etc/prometheus/prometheus.yml
#     systemctl restart prometheus
rule_files: [rewind-alerts.yml]

# Prometheus shows alerts on its own page. An Alertmanager sends them to people:
#alerting: {alertmanagers: [{static_configs: [{targets: ["localhost:9093"]}]}]}

scrape_configs:
  # For several clusters: a job each, whose name begins with "rewind".
  - job_name: rewind
    scrape_interval: 10s
    # Nodes with `metrics-open` or `insecure` want none of these three lines.
    scheme: https
    tls_config: {ca_file: rewind.crt}
    authorization: {credentials_file: rewind.token}
    static_configs:
      - targets: ["a.example:7072", "b.example:7072", "c.example:7072"]
