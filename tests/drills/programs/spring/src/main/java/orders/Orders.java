package orders;

import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** A service that registers in Consul, finds its replicas there, and reads its configuration from there. */
@SpringBootApplication
@RestController
public class Orders {
    private final DiscoveryClient discovery;
    private final Environment environment;

    Orders(DiscoveryClient discovery, Environment environment) {
        this.discovery = discovery;
        this.environment = environment;
    }

    @GetMapping("/greeting")
    String greeting() {
        return environment.getProperty("greeting", "unset");
    }

    @GetMapping("/replicas")
    List<String> replicas() {
        return discovery.getInstances("orders").stream().map(replica -> replica.getUri().toString()).sorted().toList();
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Orders.class, arguments);
    }
}
