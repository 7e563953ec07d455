// A ring all-reduce on SimGrid, message by message: one actor per host.
//
//     ring_all_reduce BYTES --cfg=network/model:CM02 ... < NETWORK
//
// NETWORK holds numbers separated by white space:
//
//     LINKS HOSTS
//     BANDWIDTH LATENCY            for each link, one direction [B/s] [s]
//     HOPS LINK...                 for each host, its route to the next
//
// Each host sends BYTES / HOSTS to the next in each of 2 (HOSTS - 1) rounds, and
// continues once both its send and its receive have completed.
// Prints the simulated seconds, the CPU seconds of the simulation only, and the message count.

#include <simgrid/s4u.hpp>

#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <iostream>
#include <string>
#include <vector>

namespace sg4 = simgrid::s4u;

static void rank(int self, int hosts, double bytes)
{
  sg4::Mailbox* to   = sg4::Mailbox::by_name(std::to_string((self + 1) % hosts));
  sg4::Mailbox* from = sg4::Mailbox::by_name(std::to_string(self));
  static int token   = 0;
  for (int round = 0; round < 2 * (hosts - 1); round++) {
    int* got             = nullptr;
    sg4::CommPtr sending = to->put_async(&token, static_cast<uint64_t>(bytes / hosts));
    sg4::CommPtr getting = from->get_async<int>(&got);
    sending->wait();
    getting->wait();
  }
}

int main(int argc, char* argv[])
{
  sg4::Engine engine(&argc, argv);
  if (argc < 2) {
    std::fprintf(stderr, "usage: ring_all_reduce BYTES < NETWORK\n");
    return 1;
  }
  const double bytes = std::atof(argv[1]);
  int num_links;
  int hosts;
  std::cin >> num_links >> hosts;

  sg4::NetZone* zone = sg4::create_full_zone("network");
  std::vector<sg4::Link*> links;
  for (int index = 0; index < num_links; index++) {
    double bandwidth;
    double latency;
    std::cin >> bandwidth >> latency;
    links.push_back(zone->create_link("link-" + std::to_string(index), bandwidth));
    links.back()->set_latency(latency)->seal();
  }
  std::vector<sg4::Host*> all;
  for (int self = 0; self < hosts; self++)
    all.push_back(zone->create_host("host-" + std::to_string(self), 1e9));
  for (int self = 0; self < hosts; self++) {
    std::vector<sg4::LinkInRoute> route;
    int hops;
    std::cin >> hops;
    for (int hop = 0; hop < hops; hop++) {
      int link;
      std::cin >> link;
      route.emplace_back(links.at(link));
    }
    zone->add_route(all[self]->get_netpoint(), all[(self + 1) % hosts]->get_netpoint(),
                    nullptr, nullptr, route, false);
  }
  zone->seal();
  for (int self = 0; self < hosts; self++)
    sg4::Actor::create("rank", all[self], rank, self, hosts, bytes);

  const std::clock_t before = std::clock();
  engine.run();
  const double cpu = static_cast<double>(std::clock() - before) / CLOCKS_PER_SEC;
  std::printf("%.17g %.6f %d\n", sg4::Engine::get_clock(), cpu,
              2 * (hosts - 1) * hosts);
  return 0;
}
