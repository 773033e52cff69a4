package shop;

import java.util.stream.Collectors;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/** Registers itself, and follows its configuration and a service. See ../../applications.py. */
@SpringBootApplication
@EnableScheduling
public class Shop {
  private final Environment environment;
  private final DiscoveryClient discovery;

  Shop(Environment environment, DiscoveryClient discovery) {
    this.environment = environment;
    this.discovery = discovery;
  }

  public static void main(String[] arguments) {
    SpringApplication.run(Shop.class, arguments);
  }

  /** If a request fails, the scheduler logs the exception and calls this method again. */
  @Scheduled(fixedDelay = 200)
  void report() {
    String ports =
        discovery.getInstances("web").stream()
            .map(instance -> " " + instance.getPort())
            .collect(Collectors.joining());
    System.out.println("sees " + environment.getProperty("color") + ports);
  }
}
